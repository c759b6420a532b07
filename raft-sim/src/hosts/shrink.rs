//! Looks for a smaller run that fails in the same way.

use std::collections::BTreeSet;

use super::{Counts, Setup};

/// The maximum number of smaller runs that `shrink` tries.
const TRIES_MAX: usize = 150;

/// An upper bound for the number of faults that a run draws.
const FAULTS_MAX: usize = 256;

/// Returns the smallest setup that was found to fail like `setup`, with its violation. `None` if `setup` passes.
pub fn shrink(
    setup: &Setup,
    run: impl Fn(Setup) -> Result<Counts, String>,
) -> Option<(Setup, String)> {
    let mut best = (setup.clone(), run(setup.clone()).err()?);
    let kind = kind_of(&best.1);
    let mut tries = 0..TRIES_MAX;
    let mut fails = |candidate: Setup, best: &mut (Setup, String)| {
        let problem = tries.next().and_then(|_| run(candidate.clone()).err());
        let found = problem.filter(|problem| kind_of(problem) == kind);
        found.map(|problem| *best = (candidate, problem)).is_some()
    };
    if setup.crowd > 0 {
        fails(Setup { crowd: 0, ..setup.clone() }, &mut best);
    }
    let all = || (0..FAULTS_MAX).collect();
    let mut kept = Vec::from_iter(setup.keep.clone().unwrap_or_else(all));
    // Try to leave out all faults, then each half of them, each quarter, and so on down to single faults. The
    // late faults are left out first, because the run may fail before it reaches them.
    let mut length = kept.len();
    while length > 0 {
        let mut end = kept.len();
        while end > 0 {
            let start = end.saturating_sub(length);
            let rest = BTreeSet::from_iter(kept[..start].iter().chain(&kept[end..]).copied());
            if fails(Setup { keep: Some(rest), ..best.0.clone() }, &mut best) {
                kept.drain(start..end);
            }
            end = start;
        }
        length /= 2;
    }
    Some(best)
}

/// Returns the first words of a violation, without its time and its numbers. Two runs fail in the same way if
/// these words are equal.
fn kind_of(problem: &str) -> Vec<String> {
    let words = problem.split_whitespace().filter(|word| !word.contains(|c: char| c.is_numeric()));
    words.take(6).map(str::to_owned).collect()
}

#[test]
fn shrinking_keeps_only_the_faults_that_matter() {
    let run = |setup: Setup| {
        let has = |number| setup.keep.as_ref().is_none_or(|keep| keep.contains(&number));
        match (has(3), has(17)) {
            (true, true) => Err(format!("at 1s: group {} is lost", setup.crowd)),
            (true, false) => Err("at 2s: another violation".to_owned()),
            (false, _) => Ok(Counts::new()),
        }
    };
    let (smallest, _) = shrink(&Setup { crowd: 12, ..Setup::plain(3) }, run).unwrap();
    assert_eq!((smallest.keep, smallest.crowd), (Some([3, 17].into()), 0));
}
