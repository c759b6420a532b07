//! Stamps, which record an input's checksum and end offset at the time when its job is submitted.
//!
//! A stamp is part of the input's URL in a split:
//!
//! ```text
//! file:///~END-CHECKSUM/../var/log/app.log          END and CHECKSUM are hexadecimal
//! ```
//!
//! Every URL parser removes a path segment that is followed by `..`. So the URL still
//! names the file. The stamp is not a field of
//! [`Split`](crate::task::Split), because a new field would change the format of the coordinator's commands
//! and snapshots.

use std::borrow::Cow;

/// Identifies the bytes that one map task reads from one file.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The offset at which the task stops reading: the end of its last line, or of the file.
    pub(super) end: u64,
    /// The checksum of the bytes that the task reads from a local file, or of an object's ETag.
    pub(super) checksum: u32,
}

impl Stamp {
    /// Returns `url` with this stamp.
    pub(super) fn add_to(self, url: &str) -> String {
        let Stamp { end, checksum } = self;
        match origin_and_path(url) {
            Some((origin, path)) => format!("{origin}/~{end:x}-{checksum:x}/..{path}"),
            None => url.to_owned(),
        }
    }

    /// Returns a URL without its stamp, and the stamp if it has one.
    pub(crate) fn split_off(url: &str) -> (Cow<'_, str>, Option<Stamp>) {
        let parse = || {
            let (origin, path) = origin_and_path(url)?;
            let (stamp, path) = path.strip_prefix("/~")?.split_once("/../")?;
            let (end, checksum) = stamp.split_once('-')?;
            let end = u64::from_str_radix(end, 16).ok()?;
            let checksum = u32::from_str_radix(checksum, 16).ok()?;
            Some((Cow::Owned(format!("{origin}/{path}")), Some(Stamp { end, checksum })))
        };
        parse().unwrap_or((Cow::Borrowed(url), None))
    }
}

fn origin_and_path(url: &str) -> Option<(&str, &str)> {
    let host = url.find("://")? + "://".len();
    Some(url.split_at(host + url[host..].find('/')?))
}

#[cfg(test)]
mod tests {
    use url::Url;

    use super::*;

    #[test]
    fn stamped_url_names_the_same_file() {
        let stamp = Stamp { end: 4096, checksum: 0xABC };
        assert_eq!(stamp.add_to("file:///a/b"), "file:///~1000-abc/../a/b");
        for url in
            ["file:///~1-2/a%20b", "s3://bucket/key", "memory:///a", "https://host:9/bucket/key"]
        {
            let stamped = stamp.add_to(url);
            assert_eq!(Url::parse(&stamped).unwrap().as_str(), url);
            assert_eq!(Stamp::split_off(&stamped), (url.into(), Some(stamp)));
            assert_eq!(Stamp::split_off(url), (url.into(), None));
        }
    }
}
