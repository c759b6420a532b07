//! Writes large objects in parts.

use std::hash::Hasher;
use std::io::{self, Write};
use std::mem;
use std::ops::Range;

use object_store::{MultipartUpload, ObjectStoreScheme, PutPayload};
use twox_hash::XxHash64;

use super::location::{DataError, Location};
use super::reader::ranges;

/// The size of the parts of an upload, in bytes. S3 requires at least 5 MiB.
const PART_BYTES: usize = 8 << 20;

/// The limits of a store for single requests.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectLimits {
    /// The least size of the parts of an upload, in bytes. Very large objects get larger parts.
    pub(super) part_bytes: usize,
    /// The greatest number of parts of an upload.
    pub(super) parts_max: u64,
    /// The size of the largest object that the store can copy on the server, in bytes. A larger
    /// object is downloaded and uploaded again.
    pub(super) copy_bytes_max: u64,
}

impl ObjectLimits {
    /// The limits of local folders and of the memory of the process.
    pub(super) const LOCAL: ObjectLimits =
        ObjectLimits { part_bytes: PART_BYTES, parts_max: u64::MAX, copy_bytes_max: u64::MAX };

    /// The limits of a remote store. The defaults are S3's limits, which also apply to most other stores.
    /// Environment variables override them for stores with lower limits.
    pub(super) fn remote(scheme: &ObjectStoreScheme) -> Result<ObjectLimits, String> {
        let limit = |name: &str, default: u64| match std::env::var(name) {
            Err(_) => Ok(default),
            Ok(value) => value.parse().map_err(|_| format!("{name}={value}: not a number")),
        };
        // Never let Azure copy on the server: it may answer before a copy is complete, and
        // `object_store` does not wait for the copy.
        let copy_bytes_max =
            if *scheme == ObjectStoreScheme::MicrosoftAzure { 0 } else { 5_000_000_000 };
        Ok(ObjectLimits {
            part_bytes: PART_BYTES,
            parts_max: limit("MAPREDUCE_UPLOAD_PARTS_MAX", 10_000)?.max(1),
            copy_bytes_max: limit("MAPREDUCE_COPY_BYTES_MAX", copy_bytes_max)?,
        })
    }
}

/// Writes an object. The object appears as a whole when [`finish`](ObjectWriter::finish) succeeds.
/// If the writer is dropped before that, no object appears.
pub(crate) struct ObjectWriter {
    location: Location,
    /// The size of each part except the last one, in bytes. Some stores require parts of equal
    /// size. The writer holds one part in memory.
    part_bytes: usize,
    buffer: Vec<u8>,
    upload: Option<Box<dyn MultipartUpload>>,
    parts: u64,
    written: u64,
    /// The checksum of the parts that were sent. `None` for a local file, which may be readable although its sync
    /// has failed.
    checksum: Option<XxHash64>,
    failed: Option<DataError>,
}

impl ObjectWriter {
    /// Creates a writer for an object of about `bytes_expected` bytes. The writer chooses the part size so
    /// that even an object of twice that size stays within the store's limit on the number of parts.
    pub(crate) fn new(location: Location, bytes_expected: u64) -> ObjectWriter {
        let ObjectLimits { part_bytes, parts_max, .. } = location.limits();
        let needed = bytes_expected.div_ceil((parts_max / 2).max(1));
        ObjectWriter {
            checksum: location.local_path().is_none().then(XxHash64::default),
            location,
            part_bytes: part_bytes.max(usize::try_from(needed).unwrap_or(usize::MAX)),
            buffer: Vec::new(),
            upload: None,
            parts: 0,
            written: 0,
            failed: None,
        }
    }

    /// The number of bytes written.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> Result<(), DataError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.written += bytes.len() as u64;
        while self.buffer.len() + bytes.len() >= self.part_bytes {
            let (now, later) = bytes.split_at(self.part_bytes - self.buffer.len());
            self.buffer.extend_from_slice(now);
            bytes = later;
            if let Err(error) = self.part() {
                self.failed = Some(error.clone());
                return Err(error);
            }
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Completes the object, and returns its size in bytes.
    pub(crate) fn finish(mut self) -> Result<u64, DataError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if self.upload.is_none() {
            self.location.put(mem::take(&mut self.buffer).into())?;
            return Ok(self.written);
        }
        if !self.buffer.is_empty() {
            self.part()?;
        }
        // If a response is lost, the store refuses the repeated request because the first one has succeeded.
        // Each store has another error for this, so the content decides.
        if let Some(upload) = &mut self.upload
            && let Err(error) = self.location.protecting(|| self.location.wait(upload.complete()))
        {
            return match self.is_stored() {
                Ok(true) => Ok(self.written),
                Ok(false) | Err(_) => Err(self.location.failed(&error)),
            };
        }
        self.upload = None;
        Ok(self.written)
    }

    /// Returns whether the object has the written bytes. Its size is not enough, because it may be an older object.
    fn is_stored(&self) -> Result<bool, DataError> {
        let Some(expected) = &self.checksum else { return Ok(false) };
        if self.location.head()?.size != self.written {
            return Ok(false);
        }
        let mut found = XxHash64::default();
        for range in parts(self.written) {
            found.write(&self.location.read_range(range)?);
        }
        Ok(found.finish() == expected.finish())
    }

    /// Returns the error of a failed write, if there was one. A job that writes through [`Write`]
    /// may hide that error or return another one, so the caller also checks this function.
    pub(crate) fn failure(&self) -> Option<DataError> {
        self.failed.clone()
    }

    fn part(&mut self) -> Result<(), DataError> {
        let parts_max = self.location.limits().parts_max;
        if self.parts == parts_max {
            let bytes = self.part_bytes as u64 * parts_max;
            let reason = format!("it is larger than {bytes} bytes: use more reduce tasks");
            return Err(DataError::Failed { place: self.location.name(), reason });
        }
        self.parts += 1;
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(self.location.put_in_parts()?),
        };
        let part = mem::replace(&mut self.buffer, Vec::with_capacity(self.part_bytes));
        if let Some(checksum) = &mut self.checksum {
            checksum.write(&part);
        }
        self.location
            .wait(upload.put_part(PutPayload::from(part)))
            .map_err(|error| self.location.failed(&error))
    }
}

/// Copies the bytes of an object to a place in any store.
pub(super) fn copy(from: &Location, to: &Location) -> Result<(), DataError> {
    let bytes = from.head()?.size;
    let mut writer = ObjectWriter::new(to.clone(), bytes);
    for range in parts(bytes) {
        writer.append(&from.read_range(range)?)?;
    }
    writer.finish().map(drop)
}

/// Whether two objects have the same content.
pub(super) fn is_same(one: &Location, other: &Location) -> Result<bool, DataError> {
    let bytes = one.head()?.size;
    if other.head()?.size != bytes {
        return Ok(false);
    }
    for range in parts(bytes) {
        if one.read_range(range.clone())? != other.read_range(range)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn parts(bytes: u64) -> impl Iterator<Item = Range<u64>> {
    ranges(0..bytes, PART_BYTES as u64)
}

impl Write for ObjectWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for ObjectWriter {
    fn drop(&mut self) {
        if let Some(upload) = &mut self.upload
            && let Err(error) = self.location.wait_with_grace(upload.abort())
            && !matches!(error, object_store::Error::NotFound { .. })
        {
            let error = self.location.failed(&error);
            tracing::warn!(%error, "cannot abort an upload, so the store may keep its parts");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use async_trait::async_trait;
    use object_store::{PutResult, UploadPart};

    use super::*;
    use crate::data::Stores;

    /// Records the sizes of the parts of an upload.
    #[derive(Debug)]
    struct Recorder(Arc<Mutex<Vec<usize>>>);

    #[async_trait]
    impl MultipartUpload for Recorder {
        fn put_part(&mut self, data: PutPayload) -> UploadPart {
            self.0.lock().unwrap().push(data.content_length());
            Box::pin(async { Ok(()) })
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            Ok(())
        }
    }

    /// Refuses its completion, as Azure and Google do if that request is repeated.
    #[derive(Debug)]
    struct Refusing;

    #[async_trait]
    impl MultipartUpload for Refusing {
        fn put_part(&mut self, _: PutPayload) -> UploadPart {
            Box::pin(async { Ok(()) })
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            Err(object_store::Error::Generic { store: "test", source: "refused".into() })
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn refused_completion_counts_if_a_bucket_has_the_content() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        for (place, stored, succeeds) in [
            ("memory:///refused", "our text", true),
            ("memory:///refused", "old text", false),
            (file.to_str().unwrap(), "our text", false),
        ] {
            let limits = ObjectLimits { part_bytes: 3, ..ObjectLimits::LOCAL };
            let location = Stores::new().locate(place).unwrap().with_limits(limits);
            location.put(stored.into()).unwrap();
            let mut writer = ObjectWriter::new(location, 0);
            writer.upload = Some(Box::new(Refusing));
            writer.append(b"our text").unwrap();
            assert_eq!(writer.finish().is_ok(), succeeds, "{place}: {stored}");
        }
    }

    /// Appends `pieces` to an object, and returns the sizes of its parts.
    fn parts_of(limits: ObjectLimits, expected: u64, pieces: &[usize]) -> (Vec<usize>, bool) {
        let location = Stores::new().locate("memory:///parts").unwrap().with_limits(limits);
        let mut writer = ObjectWriter::new(location, expected);
        let parts = Arc::new(Mutex::new(Vec::new()));
        writer.upload = Some(Box::new(Recorder(Arc::clone(&parts))));
        let is_written = pieces.iter().all(|len| writer.append(&vec![b'x'; *len]).is_ok());
        let is_complete = is_written && writer.finish().is_ok();
        (Arc::into_inner(parts).unwrap().into_inner().unwrap(), is_complete)
    }

    #[test]
    fn all_parts_but_the_last_have_the_same_size() {
        let limits = ObjectLimits { part_bytes: 10, ..ObjectLimits::LOCAL };
        assert_eq!(parts_of(limits, 0, &[3, 9, 1, 25, 4]), (vec![10, 10, 10, 10, 2], true));
        assert_eq!(parts_of(limits, 0, &[20]), (vec![10, 10], true));
    }

    #[test]
    fn number_of_parts_stays_within_the_limit_of_the_store() {
        let limits = ObjectLimits { part_bytes: 10, parts_max: 4, ..ObjectLimits::LOCAL };
        assert_eq!(parts_of(limits, 100, &[120]), (vec![50, 50, 20], true));
        assert_eq!(parts_of(limits, 0, &[41]), (vec![10; 4], false));
    }

    #[test]
    fn copy_in_parts_equals_the_original() {
        let stores = Stores::new();
        let place = |name: &str| stores.locate(&format!("memory:///copied/{name}")).unwrap();
        let one = place("one");
        let other = place("other");
        let mut content = vec![b'x'; PART_BYTES + 1];
        one.put(content.clone().into()).unwrap();
        copy(&one, &other).unwrap();
        assert!(is_same(&one, &other).unwrap());
        content[PART_BYTES] = b'y';
        other.put(content.into()).unwrap();
        assert!(!is_same(&one, &other).unwrap());
    }
}
