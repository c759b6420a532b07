//! Decides which web pages may use the node.
//!
//! A browser lets any page send certain requests to any server, such as the `POST` of a form. The
//! header `Origin` then names the origin of the page. The node refuses requests from unknown
//! origins. For allowed origins, it adds CORS headers, which let the page read the responses.
//!
//! In a DNS rebinding attack, the attacker points their own host name at the node. The browser then
//! believes that the node and the attacker's pages have the same origin. To prevent this, the node
//! also checks the header `Host`.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::header::{
    ACCEPT_LANGUAGE, ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, CONTENT_TYPE, ETAG, HOST,
    IF_MATCH, IF_NONE_MATCH, LOCATION, ORIGIN, RETRY_AFTER, USER_AGENT, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::map_request;
use raft_rsm::host_in;
use tower_http::cors::CorsLayer;

use super::error::HttpError;
use super::events::LAST_EVENT_ID;
use super::guard::Rule;
use super::head::IDEMPOTENCY_KEY;
use super::probes;

/// How long a browser may remember the answer to a preflight request.
const PREFLIGHT_AGE_MAX: Duration = Duration::from_mins(10);

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The origin of web pages, in the form in which browsers send it: `https://app.example`. To create an
/// `Origin`, parse a string of this form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin(HeaderValue);

impl FromStr for Origin {
    type Err = String;

    fn from_str(text: &str) -> Result<Origin, String> {
        let host = match text.split_once("://") {
            Some(("http", host)) if !host.ends_with(":80") => host,
            Some(("https", host)) if !host.ends_with(":443") => host,
            Some(_) | None => "",
        };
        let is_host = host.parse::<Authority>().is_ok_and(|host| !host.as_str().contains('@'));
        let is_small = !text.contains(|c: char| c.is_ascii_uppercase());
        let value = HeaderValue::from_str(text).ok().filter(|_| is_host && is_small);
        value.map(Origin).ok_or_else(|| {
            "expected http://HOST:PORT or https://HOST:PORT as browsers send it: in lower case, without a path, and without the default port".to_owned()
        })
    }
}

/// The origins whose pages may use the node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origins {
    /// The origins besides those of the node itself.
    pub(super) allowed: Vec<Origin>,
    /// The host names of the node, besides `localhost` and IP addresses.
    pub(super) hosts: Vec<String>,
    /// Whether the node checks `Host` for all clients, and not only for browsers.
    pub(super) checks_all_clients: bool,
}

impl Origins {
    /// Checks the request against the allowed host names and origins. `is_browser` is the result of
    /// [`is_browser`] for this request.
    ///
    /// # Errors
    /// The request may come from a page that is not allowed to use the node.
    pub(super) fn check(
        &self,
        request: &Request,
        rule: Rule,
        is_tls: bool,
        is_browser: bool,
    ) -> Result<(), HttpError> {
        // A request with an `Origin` counts as a browser's, so only the check of names concerns other clients.
        if !is_browser && !self.checks_all_clients {
            return Ok(());
        }
        let headers = request.headers();
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
        let host = text(HOST).unwrap_or_default();
        // With TLS, the browser has already checked the host name against the node's certificate.
        let needs_name = self.checks_all_clients || (is_browser && !is_tls);
        if needs_name && rule != Rule::Probe && !self.knows(host_in(host)) {
            let message = format!(
                "this node does not have the name {:?}: see its option --http-host",
                host_in(host)
            );
            return Err(HttpError::new(StatusCode::FORBIDDEN, "unknown-host", message));
        }
        if let Some(origin) = text(ORIGIN)
            && origin.strip_prefix(if is_tls { "https://" } else { "http://" }) != Some(host)
            && !self.allowed.iter().any(|allowed| allowed.0 == origin)
        {
            let message = format!(
                "pages of the origin {origin} may not use this node: see its option --http-origin"
            );
            return Err(HttpError::new(StatusCode::FORBIDDEN, "unknown-origin", message));
        }
        // Require JSON for a POST from a web page, so that the browser has to ask the node for permission
        // first, with a CORS preflight request. A browser does this for a JSON POST, a PUT and a DELETE. It
        // does not do it for a form POST, which any page can therefore send to any origin.
        let is_json = || {
            let media_type = text(CONTENT_TYPE).and_then(|value| value.split(';').next());
            media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"))
        };
        if is_browser && request.method() == Method::POST && is_from_page(headers) && !is_json() {
            let message = "a POST from a browser needs the header Content-Type: application/json";
            return Err(HttpError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "bad-content-type",
                message,
            ));
        }
        Ok(())
    }

    pub(super) fn knows(&self, host: &str) -> bool {
        let of_pages = self
            .allowed
            .iter()
            .filter_map(|origin| Some(host_in(origin.0.to_str().ok()?.split_once("://")?.1)));
        let mut names = self.hosts.iter().map(String::as_str).chain(of_pages).chain(["localhost"]);
        host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
    }

    /// Adds CORS headers to the responses of `router`, and answers preflight requests. A page may
    /// read the usual headers of a response, and those in `exposed`.
    pub(crate) fn admit_to(&self, router: Router, exposed: &[HeaderName]) -> Router {
        if self.allowed.is_empty() {
            return router;
        }
        let origins = self.allowed.iter().map(|origin| origin.0.clone());
        let cors = CorsLayer::new()
            .allow_origin(origins.collect::<Vec<_>>())
            .allow_methods([
                Method::GET,
                Method::HEAD,
                Method::PUT,
                Method::POST,
                Method::DELETE,
                Method::PATCH,
            ])
            .allow_headers([
                AUTHORIZATION,
                CONTENT_TYPE,
                IF_MATCH,
                IF_NONE_MATCH,
                IDEMPOTENCY_KEY,
                LAST_EVENT_ID,
            ])
            .expose_headers([&[ETAG, LOCATION, RETRY_AFTER], exposed].concat())
            .max_age(PREFLIGHT_AGE_MAX);
        router.layer(cors).layer(map_request(keep_probe))
    }
}

/// The CORS layer would answer a probe with `OPTIONS` itself, and always with a success.
async fn keep_probe(mut request: Request) -> Request {
    if request.method() == Method::OPTIONS
        && probes::PATHS.contains(&request.uri().path())
        && !request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD)
    {
        *request.method_mut() = Method::GET;
    }
    request
}

/// Returns whether the request has a header that only browsers send. A browser adds `Origin` to
/// every `POST`, so this recognizes every `POST` of a page.
fn is_from_page(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.contains_key(SEC_FETCH_SITE)
}

/// Returns whether a browser may have sent the request.
///
/// Even the header `Accept-Language` counts as a sign of a browser, because over plain HTTP a page can hide
/// all other signs. Node.js also sends that header, but must not count as a browser. Node.js is recognized
/// because it sends `Sec-Fetch-Mode` without `Sec-Fetch-Site`. A browser never sends this combination, and a
/// page cannot fake it, because a page cannot set either header.
pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    is_from_page(headers)
        || (agent.starts_with("Mozilla/") && !agent.contains("PowerShell"))
        || (headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode"))
}

/// Prevents pages of other origins from loading a response as a script or an image. Such requests have no
/// `Origin`, so the check of origins does not stop them.
pub(super) fn forbid_embedding(headers: &mut HeaderMap) {
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_must_have_the_form_that_browsers_send() {
        for right in ["http://app.example", "https://app.example:8443", "http://127.0.0.1:8080"] {
            assert!(right.parse::<Origin>().is_ok(), "{right}");
        }
        for wrong in [
            "*",
            "null",
            "",
            "app.example",
            "http://",
            "http://app.example/",
            "http://app.example:80",
            "https://app.example:443",
            "https://App.example",
            "http://me@app.example",
            "file:///tmp/page.html",
        ] {
            assert!(wrong.parse::<Origin>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn origins_admit_known_pages_and_those_of_the_node() {
        let origins = Origins {
            allowed: vec!["https://app.example".parse().unwrap()],
            hosts: vec!["node1".to_owned()],
            checks_all_clients: false,
        };
        let admits = |origin: Option<&str>, host: &str| {
            let mut request = Request::default();
            let headers = request.headers_mut();
            headers.insert(HOST, host.parse().unwrap());
            headers.extend(origin.map(|origin| (ORIGIN, origin.parse().unwrap())));
            origins.check(&request, Rule::Page, false, is_browser(request.headers())).is_ok()
        };
        assert!(admits(Some("http://node1:8101"), "node1:8101"));
        assert!(admits(None, "node1:8101"));
        assert!(admits(Some("https://app.example"), "node1:8101"));
        assert!(admits(Some("http://10.0.0.1:8101"), "10.0.0.1:8101"));
        assert!(admits(Some("http://[::1]:8101"), "[::1]:8101"));
        assert!(admits(Some("http://localhost:8101"), "localhost:8101"));
        for (origin, host) in [
            ("null", "10.0.0.1:8101"),
            ("http://app.example", "10.0.0.1:8101"),
            ("https://app.example.evil.example", "10.0.0.1:8101"),
            ("http://10.0.0.1:8102", "10.0.0.1:8101"),
            // DNS rebinding: the attacker has pointed this name at the node.
            ("http://evil.example:8101", "evil.example:8101"),
        ] {
            assert!(!admits(Some(origin), host), "{origin}");
        }
    }
}
