//! A cache of the catalogues of map outputs. All reduce tasks of a worker share this cache.
//!
//! A map output consists of sorted files, called runs. The last file ends with the catalogue, which
//! lists where each partition is. Without the cache, a job with M map tasks and R reduce tasks
//! would read M × R catalogues and decode M × R × R entries.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::location::{DataError, Location};
use super::merge::Source;
use super::run::{Run, Segment, catalogue};

/// The maximum size of the cache, in bytes. When the cache is full, all its entries are dropped. This is also
/// how the catalogues of ended jobs leave the cache.
const BYTES_MAX: usize = 32 << 20;
/// The maximum size of one job's cached catalogues, in bytes. If the job's complete catalogues would be
/// larger, the cache keeps only the entries for a range of consecutive partitions that includes the requested
/// partition. The next reduce tasks probably need the same range, because the coordinator hands out reduce
/// tasks in partition order.
const JOB_BYTES: usize = BYTES_MAX / 4;

/// The output of one attempt at a map task.
pub(crate) struct MapOutput<'a> {
    /// The folder that contains the runs.
    pub(crate) folder: &'a Location,
    /// The file of the last run, which ends with the catalogue.
    pub(crate) last: Location,
    /// The number of the map task.
    pub(crate) map: u32,
    /// The number of map tasks of the job.
    pub(crate) maps: usize,
}

#[derive(Default)]
pub(crate) struct Catalogues(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    /// The cached parts of catalogues, keyed by the URL of the map output's last file. This URL names the
    /// job, the task and the attempt.
    by_url: HashMap<String, Excerpt>,
    bytes: usize,
}

/// The part of a catalogue that describes a range of partitions.
struct Excerpt {
    /// The first partition of the range.
    first: usize,
    /// The runs, each with only the segments of the range.
    runs: Vec<Run>,
    /// The ETag of the output's last file at the time when the catalogue was read.
    e_tag: Option<String>,
}

impl Catalogues {
    /// Returns the non-empty segments of a partition, if the cache has the partition. A segment is the part
    /// of one run that belongs to one partition.
    ///
    /// A map task can run twice with the same attempt number, and then writes its catalogue to the same file
    /// both times (see `layout.rs`). If that file has been replaced since the catalogue was cached, the
    /// cached offsets are invalid, and reads of the returned sources fail.
    pub(crate) fn find(&self, output: &MapOutput<'_>, partition: usize) -> Option<Vec<Source>> {
        let cache = self.lock();
        let excerpt = cache.by_url.get(output.last.url())?;
        excerpt.sources(output, partition, Some(excerpt.e_tag.as_ref()?))
    }

    /// Reads a catalogue from the store into the cache. Returns the non-empty segments of a
    /// partition.
    pub(crate) fn read(
        &self,
        output: &MapOutput<'_>,
        partition: usize,
    ) -> Result<Vec<Source>, DataError> {
        let head = output.last.head()?;
        let mut runs = catalogue(&output.last, head.size)?;
        let len = JOB_BYTES / size_of::<Segment>() / output.maps.max(1) / runs.len().max(1);
        let len = len.max(1);
        let first = partition - partition % len;
        for run in &mut runs {
            run.segments = run.segments.iter().skip(first).take(len).copied().collect();
        }
        let excerpt = Excerpt { first, runs, e_tag: head.e_tag };
        let sources = excerpt.sources(output, partition, None).ok_or_else(|| {
            let reason = "its catalogue has too few partitions";
            DataError::Damaged { place: output.last.name(), reason }
        })?;
        self.lock().insert(output.last.url(), excerpt);
        Ok(sources)
    }

    /// Removes the catalogue that was read from the file `last`.
    pub(crate) fn forget(&self, last: &Location) {
        self.lock().remove(last.url());
    }

    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Catalogues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Catalogues").finish_non_exhaustive()
    }
}

impl Cache {
    fn insert(&mut self, url: &str, excerpt: Excerpt) {
        self.remove(url);
        let bytes = excerpt.bytes(url);
        if self.bytes + bytes > BYTES_MAX {
            *self = Cache::default();
        }
        self.bytes += bytes;
        self.by_url.insert(url.to_owned(), excerpt);
    }

    fn remove(&mut self, url: &str) {
        self.bytes -= self.by_url.remove(url).map_or(0, |excerpt| excerpt.bytes(url));
    }
}

impl Excerpt {
    /// Returns a `Source` for each non-empty segment of a partition, or `None` if the excerpt lacks the
    /// partition. Only the source in the last run gets an ETag, because earlier runs have random names and
    /// are never replaced.
    fn sources(
        &self,
        output: &MapOutput<'_>,
        partition: usize,
        e_tag: Option<&str>,
    ) -> Option<Vec<Source>> {
        let at = partition.checked_sub(self.first)?;
        let mut sources = Vec::new();
        for run in &self.runs {
            let segment = *run.segments.get(at)?;
            if segment.records > 0 {
                let (location, e_tag) = match run.name == output.last.file_name() {
                    true => (output.last.clone(), e_tag.map(str::to_owned)),
                    false => (output.folder.join(&run.name), None),
                };
                sources.push(Source { location, e_tag, segment, map: Some(output.map) });
            }
        }
        Some(sources)
    }

    /// The estimated memory of the excerpt and its key, in bytes.
    fn bytes(&self, url: &str) -> usize {
        let of_run = |run: &Run| size_of::<Run>() + run.name.len() + size_of_val(&*run.segments);
        let texts = url.len() + self.e_tag.as_ref().map_or(0, String::len);
        size_of::<(String, Excerpt)>() + texts + self.runs.iter().map(of_run).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::data::{RunWriter, Stores};

    #[test]
    fn large_job_caches_a_range_of_partitions() {
        let folder = Stores::new().locate("memory:///runs").unwrap();
        let last = folder.join("map");
        let mut writer = RunWriter::new(last.clone(), 0).unwrap();
        for key in 0..95 {
            writer.push(&key, &()).unwrap();
            writer.end_partition().unwrap();
        }
        let (run, _) = writer.finish(&[]).unwrap();
        // The cache has room for 10 partitions of a job with this many map tasks.
        let maps = JOB_BYTES / size_of::<Segment>() / 10;
        let output = MapOutput { folder: &folder, last, map: 0, maps };
        let catalogues = Catalogues::default();
        let mut reads = 0;
        for partition in (0..95).chain([13, 12]) {
            let sources = catalogues.find(&output, partition).unwrap_or_else(|| {
                reads += 1;
                catalogues.read(&output, partition).unwrap()
            });
            assert_eq!(sources[0].segment, run.segments[partition]);
        }
        assert_eq!(reads, 11);
        assert_matches!(catalogues.read(&output, 95), Err(DataError::Damaged { .. }));
        catalogues.forget(&output.last);
        assert_eq!(catalogues.lock().bytes, 0);
    }

    #[test]
    fn cache_stays_within_its_limit() {
        let segments = vec![Segment::default(); BYTES_MAX / size_of::<Segment>() / 10];
        let mut cache = Cache::default();
        for job in 0..25 {
            let runs = vec![Run { name: String::new(), segments: segments.clone() }];
            cache.insert(&job.to_string(), Excerpt { first: 0, runs, e_tag: None });
            assert!(cache.by_url.len() <= 10);
        }
    }
}
