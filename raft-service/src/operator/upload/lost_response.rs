//! Uploads to a mock of S3, Google and Azure, which completes an upload and then closes the connection without a
//! response. It refuses the repeated request as each store's documentation says.

use std::collections::BTreeMap;
use std::mem;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::PART_BYTES;
use super::tests::{item, upload};
use crate::object_stores;

#[derive(Default)]
struct Mock {
    /// The size of each object, in bytes.
    objects: BTreeMap<String, usize>,
    /// The size of all parts that await their completion, in bytes.
    staged_bytes: usize,
}

impl Mock {
    async fn serve(mut self, listener: TcpListener) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert!(stream.read_line(&mut head).await.unwrap() > 0);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let bytes = length.map_or(0, |text| text.parse().unwrap());
            stream.read_exact(&mut vec![0; bytes]).await.unwrap();
            let words = Vec::from_iter(head.split(' '));
            if let Some((status, body)) = self.answer(words[0], words[1], bytes) {
                let head = format!("HTTP/1.1 {status} Any\r\nETag: \"1\"\r\nConnection: close");
                let response = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    }

    fn answer(&mut self, method: &str, target: &str, bytes: usize) -> Option<(u16, String)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.trim_start_matches("/bucket/").replace("%2D", "-");
        let is_azure = query.contains("comp=");
        let completes = query == "comp=blocklist" || (method == "POST" && query == "uploadId=1");
        let error = |status, code| Some((status, format!("<Error><Code>{code}</Code></Error>")));
        match method {
            _ if completes && self.staged_bytes > 0 => {
                self.objects.insert(key, mem::take(&mut self.staged_bytes));
                return None;
            }
            _ if completes && is_azure => return error(400, "InvalidBlockList"),
            _ if completes => return error(404, "NoSuchUpload"),
            "PUT" if query.is_empty() => _ = self.objects.insert(key, bytes),
            "PUT" => self.staged_bytes += bytes,
            "POST" if query.starts_with("uploads") => {}
            "GET" => return Some((200, self.list(is_azure))),
            _ => return error(404, "NoSuchKey"),
        }
        Some((200, "<Result><UploadId>1</UploadId></Result>".to_owned()))
    }

    fn list(&self, is_azure: bool) -> String {
        let entry = |(key, bytes): (&String, &usize)| match is_azure {
            true => format!(
                "<Blob><Name>{key}</Name><Properties><Content-Length>{bytes}</Content-Length>\
                 <Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
                 <Content-Type>a/b</Content-Type></Properties></Blob>"
            ),
            false => format!(
                "<Contents><Key>{key}</Key><Size>{bytes}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            ),
        };
        let entries = String::from_iter(self.objects.iter().map(entry));
        match is_azure {
            true => format!("<Result><Blobs>{entries}</Blobs></Result>"),
            false => format!("<Result>{entries}</Result>"),
        }
    }
}

#[tokio::test]
async fn upload_succeeds_if_its_last_response_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let items = [item(&dir, "large", &vec![0; usize::try_from(PART_BYTES).unwrap() + 1])];
    let mut failures = Vec::new();
    for url in ["s3://bucket", "gs://bucket", "az://bucket"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = &*format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(Mock::default().serve(listener));
        let variables = [
            ("AWS_ENDPOINT", endpoint),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "tester"),
            ("AWS_SECRET_ACCESS_KEY", "a secret"),
            ("GOOGLE_BASE_URL", endpoint),
            ("GOOGLE_ALLOW_HTTP", "true"),
            ("GOOGLE_BEARER_TOKEN", "token"),
            ("AZURE_STORAGE_ENDPOINT", endpoint),
            ("AZURE_ALLOW_HTTP", "true"),
            ("AZURE_STORAGE_ACCOUNT_NAME", "tester"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let (store, _) = object_stores::open(url, variables, |_| {}).unwrap();
        failures.extend(upload(&*store).run(&items).await.err().map(|it| format!("{url}: {it}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
