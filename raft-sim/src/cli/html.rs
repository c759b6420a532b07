//! Writes the timeline of a run to a file. Messages go to stderr, because stdout may be JSON.

use std::path::{Path, PathBuf};

use super::{replay, show};
use crate::plan::Bounds;
use crate::swarm::AnySubject;
use crate::timeline::Timeline;

/// Returns the default file for the timeline of a failing seed. The file is in `folder/target` if
/// that exists, because version control ignores that folder.
pub(super) fn default_file(folder: &Path, seed: u64) -> PathBuf {
    let target = folder.join("target");
    let name = format!("timeline-{seed}.html");
    if target.is_dir() { target.join(name) } else { folder.join(name) }
}

pub(super) fn write(file: &Path, timeline: &Timeline, replay: &str) -> Result<(), String> {
    let name = file.display();
    std::fs::write(file, timeline.html(&format!("{replay} --trace"))).map_err(|error| {
        format!("cannot write the timeline to {name}: {error}; name another file with --html")
    })?;
    show::note(&format!("timeline: {name}"));
    Ok(())
}

/// Runs a failing seed again and writes its timeline. Errors are only printed, because the exit
/// code must report the violation.
pub(super) fn write_failing(
    file: &Path,
    subject: &dyn AnySubject,
    command: &str,
    seed: u64,
    bounds: &Bounds,
) {
    let timeline = Timeline::default();
    let written = match subject.record(seed, bounds, None, Some(&timeline)) {
        Err(_) => write(file, &timeline, &replay(command, seed, bounds)),
        Ok(_) => Err(format!(
            "seed {seed} passed when it ran again for its timeline, so the state machine or the \
             workload is not deterministic; repeat --seed {seed} --html FILE until it fails"
        )),
    };
    written.unwrap_or_else(|problem| show::error(&problem));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use clap::Parser;

    use super::*;
    use crate::cli::{Arguments, many, one};
    use crate::registers::ReadsAndWrites;
    use crate::swarm::Subject;

    fn failing() -> Subject<ReadsAndWrites> {
        let machine = Arc::new(|| panic!("a planted panic"));
        Subject { machine, workload: Arc::new(ReadsAndWrites::default) }
    }

    #[test]
    fn swarm_writes_timeline_of_first_failing_seed() {
        let folder = tempfile::tempdir().unwrap();
        let arguments = Arguments::parse_from(["sim"]);
        for place in [folder.path().to_owned(), folder.path().join("target")] {
            std::fs::create_dir_all(&place).unwrap();
            assert_eq!(many(&failing(), "sim", &arguments, 5..7, folder.path()), Ok(false));
            let page = std::fs::read_to_string(place.join("timeline-5.html")).unwrap();
            assert!(page.contains("a planted panic") && page.contains("sim --seed 5 --trace"));
        }
    }

    #[test]
    fn shrink_writes_timeline_of_smallest_run() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let name = file.path().to_str().unwrap();
        let arguments = Arguments::parse_from(["sim", "--nodes=3", "--shrink", "--html", name]);
        assert_eq!(one(&failing(), "sim", &arguments, 5), Ok(false));
        assert!(std::fs::read_to_string(name).unwrap().contains("sim --seed 5 --nodes 1 "));
        assert_eq!(many(&failing(), "sim", &arguments, 6..7, Path::new("")), Ok(false));
        assert!(std::fs::read_to_string(name).unwrap().contains("sim --seed 6 --nodes 1 "));
    }

    #[test]
    fn unwritable_timeline_does_not_hide_violation() {
        let folder = tempfile::tempdir().unwrap();
        let arguments = Arguments::parse_from(["sim"]);
        let missing = folder.path().join("missing");
        assert_eq!(many(&failing(), "sim", &arguments, 5..6, &missing), Ok(false));
    }
}
