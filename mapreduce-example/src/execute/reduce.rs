//! Runs a reduce task: reads one partition of all runs and writes a result file.

use std::io::{BufWriter, Write};

use super::errors::{try_job, with_place};
use super::{Leftovers, Limits, Task, write_failed};
use crate::data::{
    COMBINED_BYTES_MAX, Location, MapOutput, Merge, ObjectWriter, RunWriter, Source, encoded_bytes,
    format_key,
};
use crate::job::{Job, catch_panic};
use crate::task::{Counts, TaskError, TaskId};

/// The task checks whether it must stop each time that it has merged this many values.
const VALUES_PER_STOP_CHECK: u32 = 1024;

pub(super) fn reduce<J: Job>(job: &J, task: &Task<'_>, number: u32) -> Result<Counts, TaskError> {
    let found = sources(task, number, Lookup::CacheFirst)?;
    let is_cached = found.iter().any(|source| source.e_tag.is_some());
    let mut outcome = reduce_sources(job, task, found);
    if is_cached && matches!(outcome, Err(TaskError::LostMap(_))) {
        // The map output may still exist. A second execution of the same map attempt may have replaced the
        // file, which makes the cached catalogue invalid. So try again without the cache before reporting a
        // loss.
        outcome =
            sources(task, number, Lookup::Store).and_then(|found| reduce_sources(job, task, found));
    }
    if let Err(TaskError::LostMap(map)) = outcome
        && let Some(attempt) = task.work.inputs.get(map as usize)
    {
        task.catalogues.forget(&task.layout.attempt(TaskId::Map(map), *attempt));
    }
    outcome
}

fn reduce_sources<J: Job>(
    job: &J,
    task: &Task<'_>,
    sources: Vec<Source>,
) -> Result<Counts, TaskError> {
    let bytes_in: u64 = sources.iter().map(|source| source.segment.bytes()).sum();
    let mut merged = Leftovers::default();
    let sources = narrow(job, task, sources, &mut merged)?;

    let output = task.layout.attempt(task.work.id.task, task.work.id.attempt);
    let mut object = ObjectWriter::new(output, bytes_in);
    let mut groups = Groups::new(job, task, &sources)?;
    // Combine the small writes of the job into larger ones.
    let mut buffered = BufWriter::with_capacity(64 << 10, &mut object);
    let written = job.write(&mut groups, &mut buffered).and_then(|()| buffered.flush());
    // Discard the buffer without flushing it. It contains data only if writing that data has
    // already failed.
    let (_, _) = buffered.into_parts();
    // If several steps have failed, report the error of the earliest step.
    groups.outcome?;
    if let Some(error) = object.failure() {
        return Err(error.into());
    }
    written.map_err(|error| write_failed(&error))?;
    task.check_stop()?;
    let bytes_out = object.finish()?;
    Ok(Counts { bytes_in, bytes_out, records: groups.records })
}

/// Where a reduce task looks for the catalogues of the map outputs.
#[derive(Copy, Clone)]
enum Lookup {
    CacheFirst,
    Store,
}

/// Finds the segments of this partition in all runs of all map tasks.
fn sources(task: &Task<'_>, number: u32, lookup: Lookup) -> Result<Vec<Source>, TaskError> {
    let folder = task.layout.intermediate();
    let partition = number as usize;
    let mut sources = Vec::new();
    for (map, attempt) in (0..).zip(task.work.inputs.iter()) {
        task.check_stop()?;
        let last = task.layout.attempt(TaskId::Map(map), *attempt);
        let output = MapOutput { folder, last, map, maps: task.work.inputs.len() };
        let cached = match lookup {
            Lookup::CacheFirst => task.catalogues.find(&output, partition),
            Lookup::Store => None,
        };
        let found = cached.map_or_else(|| task.catalogues.read(&output, partition), Ok);
        sources.extend(found.map_err(|error| Source::failed(Some(map), error))?);
    }
    Ok(sources)
}

/// Whether a single merge of all sources stays within the limits for memory.
fn fit_one_merge(sources: &[Source], limits: Limits) -> bool {
    let Limits { table_bytes_max: _, read_bytes, fan_in_max } = limits;
    let buffers = sources.iter().map(|source| source.segment.bytes().min(read_bytes));
    buffers.fold(0, u64::saturating_add) <= read_bytes.saturating_mul(fan_in_max as u64)
}

/// Merges runs in several passes, until a single merge can read all of them.
fn narrow<J: Job>(
    job: &J,
    task: &Task<'_>,
    mut sources: Vec<Source>,
    merged: &mut Leftovers,
) -> Result<Vec<Source>, TaskError> {
    let mut spills = task.layout.spills(task.work.id);
    while !fit_one_merge(&sources, task.limits) {
        let before = merged.0.len();
        let mut next = Vec::new();
        for some in sources.chunks(task.limits.fan_in_max) {
            if let [one] = some {
                next.push(one.clone());
                continue;
            }
            let location = spills.next();
            merged.0.push(location.clone());
            next.push(merge_into(job, task, some, location)?);
        }
        // Delete the temporary runs that earlier passes wrote, except those that are still in `next`. A run
        // is still in `next` if it was alone in its chunk, and so was not merged in this pass.
        let is_read = |at: &Location| next.iter().all(|source| source.location.url() != at.url());
        for location in merged.0[..before].iter().filter(|location| is_read(location)) {
            location.delete()?;
        }
        sources = next;
    }
    Ok(sources)
}

/// Merges several runs into one.
fn merge_into<J: Job>(
    job: &J,
    task: &Task<'_>,
    sources: &[Source],
    location: Location,
) -> Result<Source, TaskError> {
    let mut merge = Merge::<J>::new(sources, task.limits.read_bytes)?;
    let bytes: u64 = sources.iter().map(|source| source.segment.bytes()).sum();
    let mut writer = RunWriter::new(location.clone(), bytes)?;
    let mut count = 0_u32;
    let mut look = || {
        count = count.wrapping_add(1);
        if count.is_multiple_of(VALUES_PER_STOP_CHECK) { task.check_stop() } else { Ok(()) }
    };
    while let Some((key, mut value)) = merge.next()? {
        if let Some(combine) = job.combiner() {
            // `bytes` is an upper bound on the encoded size of `value`, provided that a combined value is no
            // larger than the sum of the values that were merged into it.
            let mut bytes = encoded_bytes(&value)?;
            while let Some(more) = merge.next_of(&key)? {
                look()?;
                let more_bytes = encoded_bytes(&more)?;
                if bytes + more_bytes > COMBINED_BYTES_MAX {
                    bytes = encoded_bytes(&value)?;
                    // Write `value` out if `more` does not fit, and also if `value` exceeds half of the
                    // limit. If such a large value were kept, a few more values would push the estimate
                    // `bytes` over the limit again, and each measurement is slow because it encodes the whole
                    // value.
                    if bytes > COMBINED_BYTES_MAX / 2 || bytes + more_bytes > COMBINED_BYTES_MAX {
                        writer.push(&key, &value)?;
                        value = more;
                        bytes = more_bytes;
                        continue;
                    }
                }
                catch_panic(|| combine(&mut value, more)).map_err(|panic| {
                    TaskError::Failed(format!("key {}: {panic}", format_key(&key)))
                })?;
                bytes += more_bytes;
            }
        }
        writer.push(&key, &value)?;
        look()?;
    }
    writer.end_partition()?;
    let (run, _) = writer.finish(&[])?;
    let segment = run.segments.first().copied().unwrap_or_default();
    Ok(Source { location, e_tag: None, segment, map: None })
}

/// A key and its reduced result.
type Group<J> = (<J as Job>::Key, <J as Job>::Output);

/// An iterator that reduces the next key whenever the job asks for a result. It ends early after an error.
struct Groups<'a, J: Job> {
    job: &'a J,
    task: &'a Task<'a>,
    merge: Merge<J>,
    outcome: Result<(), TaskError>,
    /// The number of keys so far.
    records: u64,
}

impl<'a, J: Job> Groups<'a, J> {
    fn new(job: &'a J, task: &'a Task<'a>, sources: &[Source]) -> Result<Self, TaskError> {
        let merge = Merge::new(sources, task.limits.read_bytes)?;
        Ok(Groups { job, task, merge, outcome: Ok(()), records: 0 })
    }

    fn reduce_next(&mut self) -> Result<Option<Group<J>>, TaskError> {
        self.task.check_stop()?;
        let Some((key, first)) = self.merge.next()? else { return Ok(None) };
        self.records += 1;
        let mut values = Values { groups: self, key: &key, first: Some(first) };
        let job = values.groups.job;
        let output = try_job(|| job.reduce(&key, &mut values));
        // Skip the values that the job did not read, to reach the next key.
        values.by_ref().for_each(drop);
        self.outcome.clone()?;
        let output = with_place(|| format!("key {}", format_key(&key)), output)?;
        Ok(Some((key, output)))
    }
}

impl<J: Job> Iterator for Groups<'_, J> {
    type Item = Group<J>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.outcome.is_err() {
            return None;
        }
        match self.reduce_next() {
            Ok(group) => group,
            Err(error) => {
                self.outcome = Err(error);
                None
            }
        }
    }
}

struct Values<'a, 'b, J: Job> {
    groups: &'a mut Groups<'b, J>,
    key: &'a J::Key,
    first: Option<J::Value>,
}

impl<J: Job> Values<'_, '_, J> {
    fn read(&mut self) -> Result<Option<J::Value>, TaskError> {
        self.groups.task.check_stop()?;
        self.groups.merge.next_of(self.key)
    }
}

impl<J: Job> Iterator for Values<'_, '_, J> {
    type Item = J::Value;

    fn next(&mut self) -> Option<J::Value> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        if self.groups.outcome.is_err() {
            return None;
        }
        match self.read() {
            Ok(value) => value,
            Err(error) => {
                self.groups.outcome = Err(error);
                None
            }
        }
    }
}
