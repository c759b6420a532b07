//! Opens object stores with time limits that suit slow links.
//!
//! By default, `object_store` gives each request 30 seconds, whatever its size. Here a response may
//! take any time, as long as its bytes keep arriving. The HTTP client does not report the progress
//! of an upload, so the limit of an upload grows with its size. On Linux, the client also closes a
//! connection that has not accepted any data for 30 seconds.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

/// The longest time for which a store may send nothing while it owes an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The lowest rate at which one upload succeeds, in bytes a second.
const UPLOAD_RATE_MIN: u64 = 8 << 10;

/// How long a failed request keeps being retried, counted from its first attempt. This exceeds the time limit
/// for one part of a multipart upload, which is 11 minutes for 5 MiB. Otherwise a slow part would get no
/// second attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Opens the store of `url`, and returns it with the path of `url` in the store. `settings` are
/// environment variables. They can override the time limits.
pub(super) fn open(
    url: &Url,
    settings: impl IntoIterator<Item = (String, String)>,
) -> object_store::Result<(Box<dyn ObjectStore>, Path)> {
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
                if let Ok(key) = name.to_ascii_lowercase().parse() {
                    builder = builder.with_config(key, value);
                }
            }
            let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
            Box::new(builder.with_retry(retry).with_http_connector(Connector).build()?)
        }};
    }
    let (scheme, path) = ObjectStoreScheme::parse(url)?;
    let store: Box<dyn ObjectStore> = if scheme == ObjectStoreScheme::AmazonS3 {
        build!(AmazonS3Builder)
    } else if scheme == ObjectStoreScheme::GoogleCloudStorage {
        build!(GoogleCloudStorageBuilder)
    } else if scheme == ObjectStoreScheme::MicrosoftAzure {
        build!(MicrosoftAzureBuilder)
    } else {
        object_store::parse_url(url)?.0
    };
    Ok((store, path))
}

#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connector = ReqwestConnector::default();
        Ok(HttpClient::new(Clients {
            uploads: connector.connect(&options.clone().with_read_timeout_disabled())?,
            others: connector.connect(options)?,
        }))
    }
}

#[derive(Debug)]
struct Clients {
    /// A client without a read timeout, because that timeout also runs while a request is sent.
    uploads: HttpClient,
    others: HttpClient,
}

#[async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        if request.method() != "PUT" || bytes == 0 {
            return self.others.execute(request).await;
        }
        let upload = async {
            let (head, body) = self.uploads.execute(request).await?.into_parts();
            Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
        };
        let seconds = SILENCE_MAX.as_secs() + bytes / UPLOAD_RATE_MIN;
        tokio::time::timeout(Duration::from_secs(seconds), upload).await.unwrap_or_else(|_| {
            let text = format!("the store did not confirm {bytes} bytes within {seconds} seconds");
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(text)))
        })
    }
}
