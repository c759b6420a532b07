//! Opens object stores with time limits that suit slow links, and with retries that outlast an outage.
//!
//! By default, `object_store` gives each request 30 seconds, whatever its size. Here a response may
//! take any time, as long as its bytes keep arriving. The HTTP client does not report the progress
//! of an upload, so the limit of an upload grows with its size. On Linux, the client also closes a
//! connection that has not accepted any data for 30 seconds.
//!
//! This module repeats failed requests itself. `object_store` would not say that it waits, and would not repeat
//! a conditional write or a deletion after a broken connection. So any request may take effect twice, and a
//! conditional write, a deletion or the completion of an upload may be refused because its own first attempt has
//! succeeded.

use std::error::Error;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use hyper::Uri;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig};
use tokio::time::{Instant, sleep, timeout};
use url::Url;

/// How the names of the providers' variables begin, in lower case.
const PREFIXES: [&str; 3] = ["aws_", "google_", "azure_"];

/// The longest time for which a store may send nothing while it owes an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The lowest rate at which one upload succeeds, in bytes a second.
const UPLOAD_RATE_MIN: u64 = 8 << 10;

/// How long a request is repeated after its first failure. The repetitions keep the signature of the first
/// attempt, which S3 and Azure accept for 15 minutes.
const OUTAGE_MAX: Duration = Duration::from_mins(10);

/// Replaces [`OUTAGE_MAX`] if a server has never answered, and the settings are probably wrong. For example,
/// `object_store` asks a metadata service whenever the credentials are missing, even on a machine without one.
const MISTAKE_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long `object_store` resumes a broken download, counted from the start of the request. This exceeds
/// the time that a range of 8 MiB needs on a slow link.
const RESUME_MAX: Duration = Duration::from_mins(30);

/// The error codes with which S3 or its service for credentials asks for a repetition, although the status
/// is 400 or 409.
const PASSING_ERRORS: [&str; 6] = [
    "RequestTimeout",
    "IncompleteBody",
    "OperationAborted",
    "ConditionalRequestConflict",
    "Throttling",
    "IDPCommunicationError",
];

/// The pause between two attempts doubles within these bounds. A random extra of up to the same length
/// keeps many clients from repeating their requests at the same moment.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// A request causes no warning before this age, because single failures are normal in a busy store.
const WARNING_DELAY: Duration = Duration::from_secs(2);

/// The least time between two warnings about one server.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Opens the store of `url`, and returns it with the path of `url` in the store. The environment `variables`
/// give the endpoint and the credentials, and can override the time limits. While requests fail and are
/// repeated, `warn` gets a line that says why. The store needs a tokio runtime.
///
/// The result has types of the crate `object_store`, so use version 0.14 of that crate.
///
/// # Errors
/// The URL names no supported store, or has a part that the store would ignore. Or a variable is invalid.
pub fn open(
    url: &str,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    warn: fn(&str),
) -> object_store::Result<(Box<dyn ObjectStore>, Path)> {
    let url = &parse(url).map_err(invalid)?;
    let settings = settings(variables);
    let has_s3_endpoint = settings.iter().any(|(name, _)| {
        matches!(name.as_str(), "aws_endpoint" | "aws_endpoint_url" | "aws_endpoint_url_s3")
    });
    // The setting `timeout` has no value that disables it, so use one year instead.
    let defaults = [
        ("timeout".to_owned(), "365days".to_owned()),
        ("read_timeout".to_owned(), format!("{}s", SILENCE_MAX.as_secs())),
    ];
    // The builders have the same methods, but no common trait.
    macro_rules! build {
        ($builder:ty) => {{
            let mut builder = <$builder>::new().with_url(url.as_str());
            for (name, value) in defaults.into_iter().chain(settings) {
                if let Ok(key) = name.parse() {
                    check_setting(&name, &value, has_s3_endpoint).map_err(invalid)?;
                    builder = builder.with_config(key, value);
                }
            }
            let retry = RetryConfig {
                max_retries: usize::MAX,
                retry_timeout: RESUME_MAX,
                ..RetryConfig::default()
            };
            Box::new(builder.with_retry(retry).with_http_connector(Connector { warn }).build()?)
        }};
    }
    let (scheme, path) = ObjectStoreScheme::parse(url)?;
    let store: Box<dyn ObjectStore> = if scheme == ObjectStoreScheme::AmazonS3 {
        build!(AmazonS3Builder)
    } else if scheme == ObjectStoreScheme::GoogleCloudStorage {
        build!(GoogleCloudStorageBuilder)
    } else if scheme == ObjectStoreScheme::MicrosoftAzure {
        build!(MicrosoftAzureBuilder)
    } else if scheme == ObjectStoreScheme::Local {
        Box::new(LocalFileSystem::new().with_fsync(true))
    } else {
        object_store::parse_url(url)?.0
    };
    Ok((store, path))
}

fn invalid(problem: String) -> object_store::Error {
    object_store::Error::Generic { store: "configuration", source: problem.into() }
}

/// Refuses a URL of which only a part would count. Otherwise `monday#1` and `monday#2` would be one place.
fn parse(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("invalid URL: {error}"))?;
    if text.contains(['#', '?', '\t', '\n', '\r']) || text.ends_with(' ') {
        let remedy =
            "write # as %23, ? as %3F and a final space as %20, and remove tabs and line ends";
        return Err(format!("the URL would be cut short; {remedy}"));
    }
    // `object_store` would ignore a port, and would panic at some signs in the name of a bucket.
    if url.port().is_some() || !url.host_str().unwrap_or_default().chars().all(is_in_name) {
        let remedy = "a server belongs in a variable such as AWS_ENDPOINT";
        return Err(format!("the URL must begin with the name of a bucket; {remedy}"));
    }
    Ok(url)
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

/// `object_store` gives each address to both parsers, and each of them accepts signs that the other refuses.
fn is_http_url(text: &str) -> bool {
    text.parse::<Uri>().is_ok_and(|uri| uri.scheme().is_some())
        && Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
}

/// Returns the variables that `object_store` itself takes from the environment, with names in lower case. Its
/// builders would also accept general names such as `TIMEOUT`, `TOKEN` and `REGION`, which other programs use
/// for other purposes.
fn settings(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Vec<(String, String)> {
    let has_prefix = |name: &str| PREFIXES.iter().any(|it| name.starts_with(it));
    let mut settings = Vec::new();
    for (name, value) in variables {
        let (Some(name), Ok(value)) = (name.to_str(), value.into_string()) else { continue };
        let name = name.to_ascii_lowercase();
        if has_prefix(&name) || matches!(name.as_str(), "service_account" | "identity_endpoint") {
            // A secret that was made with `echo` ends with a line feed.
            settings.push((name, value.trim_end_matches(['\r', '\n']).to_owned()));
        }
    }
    // Other programs put an account's name into `SERVICE_ACCOUNT`, but `object_store` expects a file with a key.
    let has_google_key = settings.iter().any(|(name, _)| {
        name.starts_with("google_service_account") || name == "google_application_credentials"
    });
    settings.retain(|(name, value)| {
        name != "service_account" || (!has_google_key && std::path::Path::new(value).is_file())
    });
    // A later setting replaces an earlier one, so `AZURE_MSI_ENDPOINT` overrides `IDENTITY_ENDPOINT`.
    settings.sort_by_key(|(name, _)| has_prefix(name));
    settings
}

/// Refuses a value that does not fit into a URL or a header, because `object_store` would panic at the first
/// request. The error leaves the value out, which may be a secret.
fn check_setting(name: &str, value: &str, has_s3_endpoint: bool) -> Result<(), String> {
    const URL: &str = "a URL such as https://HOST:PORT";
    let fits_host = value.chars().all(is_in_name) && is_http_url(&format!("https://a.{value}.a"));
    let short_name = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
    let (is_valid, expected) = match short_name.unwrap_or(name) {
        "endpoint" | "endpoint_url" | "endpoint_url_s3" | "storage_endpoint" | "base_url" => {
            (is_http_url(value), URL)
        }
        "endpoint_url_sts" | "msi_endpoint" | "identity_endpoint" | "fabric_token_service_url" => {
            (value.is_empty() || is_http_url(value), URL)
        }
        // A region of Ceph may have a colon, which does no harm outside of a host name.
        "region" | "default_region" => {
            let fits_signature = value.chars().all(|c| is_in_name(c) || c == ':');
            (fits_host || (has_s3_endpoint && fits_signature), "a name such as eu-central-1")
        }
        "storage_account_name" => (fits_host, "a name of letters and digits"),
        // These hold JSON and PEM.
        "service_account_key" | "proxy_ca_certificate" => return Ok(()),
        _ => (!value.contains(char::is_control), "one line without control characters"),
    };
    if is_valid { Ok(()) } else { Err(format!("{} must be {expected}", name.to_ascii_uppercase())) }
}

#[derive(Debug)]
struct Connector {
    warn: fn(&str),
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connector = ReqwestConnector::default();
        Ok(HttpClient::new(Clients {
            uploads: connector.connect(&options.clone().with_read_timeout_disabled())?,
            others: connector.connect(options)?,
            has_answered: AtomicBool::new(false),
            warn: self.warn,
            warned_at: Mutex::new(None),
        }))
    }
}

/// Sends the requests to one server: the store, or the service that provides its credentials.
#[derive(Debug)]
struct Clients {
    /// A client without a read timeout, because that timeout also runs while a request is sent.
    uploads: HttpClient,
    others: HttpClient,
    /// Whether the server has ever sent a response, which shows that its address is right.
    has_answered: AtomicBool,
    warn: fn(&str),
    warned_at: Mutex<Option<Instant>>,
}

/// An attempt at a request that has failed.
struct Setback {
    cause: String,
    /// How long after its first failure the request may be repeated.
    wait_max: Duration,
}

#[async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let begun_at = Instant::now();
        let mut failed_at = None;
        let mut wait_max = Duration::ZERO;
        let mut pause = PAUSE_MIN;
        loop {
            let setback = match self.attempt(&request).await {
                Ok(response) => return Ok(response),
                Err(setback) => setback,
            };
            // An outage causes errors of many kinds, so a single odd one must not end the wait.
            wait_max = wait_max.max(setback.wait_max);
            let cause = setback.cause;
            let server = server_of(&request);
            let waited = failed_at.get_or_insert_with(Instant::now).elapsed();
            if waited >= wait_max {
                let text = match waited.as_secs() {
                    0 => format!("cannot use {server}: {cause}"),
                    seconds => format!("gave up on {server} after {seconds} seconds: {cause}"),
                };
                // `object_store` does not repeat a request after an error of this kind.
                return Err(HttpError::new(HttpErrorKind::Unknown, io::Error::other(text)));
            }
            if begun_at.elapsed() >= WARNING_DELAY && self.is_warning_due() {
                let left = (wait_max - waited).as_secs();
                (self.warn)(&format!("waiting up to {left} more seconds for {server}: {cause}"));
            }
            let random = RandomState::new().hash_one(pause).to_le_bytes()[0];
            sleep(pause + pause * u32::from(random) / 256).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

impl Clients {
    async fn attempt(&self, request: &HttpRequest) -> Result<HttpResponse, Setback> {
        let response = self.send(request).await.map_err(|error| self.setback(request, &error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await.unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let has_code = |code: &&str| text.contains(&format!("<Code>{code}</Code>"));
        let wait_max = match status.as_u16() {
            // The server lacks a feature.
            501 | 505 => Duration::ZERO,
            408 | 429 | 500..=599 => OUTAGE_MAX,
            400 | 409 if PASSING_ERRORS.iter().any(has_code) => OUTAGE_MAX,
            _ => return Ok(HttpResponse::from_parts(head, body.into())),
        };
        let words: String = text.chars().filter(|c| !c.is_control()).take(300).collect();
        let cause = format!("it answers {status} {words}").trim_end().to_owned();
        Err(Setback { cause, wait_max })
    }

    async fn send(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        if request.method() != "PUT" || bytes == 0 {
            return self.exchange(&self.others, request).await;
        }
        let seconds = SILENCE_MAX.as_secs() + bytes / UPLOAD_RATE_MIN;
        let upload = self.exchange(&self.uploads, request);
        timeout(Duration::from_secs(seconds), upload).await.unwrap_or_else(|_| {
            let text = format!("it did not confirm {bytes} bytes within {seconds} seconds");
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(text)))
        })
    }

    async fn exchange(
        &self,
        client: &HttpClient,
        request: &HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let response = client.execute(request.clone()).await?;
        self.has_answered.store(true, Ordering::Relaxed);
        // `object_store` resumes a broken download if the object has an ETag. Any other body, such as a
        // list, is read here, so that its request is repeated if the connection breaks.
        let is_download = request.method() == "GET" && response.status().is_success();
        if is_download && response.headers().contains_key("etag") {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
    }

    fn setback(&self, request: &HttpRequest, error: &HttpError) -> Setback {
        // A wrong host or port does not count, because it looks like a store that is down.
        let is_mistake = !self.has_answered.load(Ordering::Relaxed)
            && (is_misconfiguration(error) || is_for_metadata(request));
        let wait_max = if is_mistake { MISTAKE_WAIT_MAX } else { OUTAGE_MAX };
        let cause = causes(error).last().map_or_default(ToString::to_string);
        Setback { cause, wait_max }
    }

    fn is_warning_due(&self) -> bool {
        let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(Instant::now());
        }
        is_due
    }
}

/// Whether the request asks the metadata service of AWS, Google or Azure for credentials. Each of them
/// requires its own header.
fn is_for_metadata(request: &HttpRequest) -> bool {
    let headers = ["x-aws-ec2-metadata-token-ttl-seconds", "metadata-flavor", "metadata"];
    headers.into_iter().any(|name| request.headers().contains_key(name))
}

/// Names the server for a message. The rest of the URL may hold secrets.
fn server_of(request: &HttpRequest) -> String {
    let kind = if is_for_metadata(request) { "credential service" } else { "server" };
    let host = request.uri().host().unwrap_or_default();
    match request.uri().port_u16() {
        Some(port) => format!("the {kind} at {host}:{port}"),
        None => format!("the {kind} at {host}"),
    }
}

/// Whether the client may not use the URL, the server does not speak HTTP, or TLS fails.
fn is_misconfiguration(error: &HttpError) -> bool {
    let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    match io_errors.next() {
        None => error.kind() == HttpErrorKind::Unknown,
        // rustls reports its errors with this kind.
        Some(first) => {
            io_errors.chain([first]).any(|cause| cause.kind() == io::ErrorKind::InvalidData)
        }
    }
}

/// Returns `error` and its causes, including the error within an `io::Error`, which `source` skips.
fn causes(error: &HttpError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let first: &(dyn Error + 'static) = error;
    std::iter::successors(Some(first), |&cause| match cause.downcast_ref::<io::Error>() {
        Some(outer) => outer.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => cause.source(),
    })
}

#[test]
fn only_variables_of_stores_are_settings() {
    let names = [
        "AZURE_MSI_ENDPOINT",
        "IDENTITY_ENDPOINT",
        "TIMEOUT",
        "aws_region",
        "TOKEN",
        "GOOGLE_SERVICE_ACCOUNT",
        "SERVICE_ACCOUNT",
        "REGION",
    ];
    let found = settings(names.map(|name| (OsString::from(name), OsString::new())));
    let expected =
        ["identity_endpoint", "azure_msi_endpoint", "aws_region", "google_service_account"];
    assert_eq!(Vec::from_iter(found.into_iter().map(|(name, _)| name)), expected);

    let account = |value: OsString| settings([(OsString::from("SERVICE_ACCOUNT"), value)]).len();
    let file = std::env::current_exe().unwrap();
    assert_eq!((account(file.into()), account("name@project".into())), (1, 0));
}

#[test]
fn setting_must_fit_the_address_that_it_becomes_part_of() {
    for (name, good, bad) in [
        ("aws_region", "eu-central-1", "<region>"),
        ("aws_default_region", "", "zone:placement"),
        ("aws_region", "auto", "a/b"),
        ("azure_storage_account_name", "account1", "{account}"),
        ("aws_endpoint", "http://[::1]:9000/s3", "https://{host}"),
        ("google_base_url", "https://host", "https://host/<path>"),
        ("aws_endpoint_url_sts", "", "host:443"),
        ("identity_endpoint", "http://host/token", "host"),
    ] {
        assert_eq!(check_setting(name, good, false), Ok(()));
        assert!(check_setting(name, bad, false).is_err(), "{name}={bad}");
    }
    assert_eq!(check_setting("aws_region", "zone:placement", true), Ok(()));
}
