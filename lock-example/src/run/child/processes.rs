//! Finds the processes that the command has started, by reading `/proc`. On systems without
//! `/proc`, this module finds none.

use std::fs;

use rustix::process::Pid;

/// A process, as `/proc/ID/stat` describes it. An id field is zero if it refers to a process outside the
/// container in which this program runs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    id: i32,
    state: char,
    parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
    /// The number of the controlling terminal, or zero if there is none.
    pub(super) terminal: i32,
    /// The foreground process group of the terminal, which receives the terminal's signals.
    pub(super) foreground: i32,
}

impl Process {
    /// Returns the description of the calling process. `None` if there is no `/proc`, or if the mounted
    /// `/proc` belongs to another container.
    pub(super) fn current() -> Option<Process> {
        let current = Process::read("self")?;
        (u32::try_from(current.id) == Ok(std::process::id())).then_some(current)
    }

    fn read(id: &str) -> Option<Process> {
        Process::parse(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
    }

    fn parse(stat: &str) -> Option<Process> {
        // The name of the program is in parentheses. It may itself contain spaces and parentheses.
        let (start, rest) = stat.rsplit_once(") ")?;
        let mut fields = rest.split(' ');
        let state = fields.next()?.chars().next()?;
        let mut number = || fields.next()?.parse().ok();
        Some(Process {
            id: start.split(' ').next()?.parse().ok()?,
            state,
            parent: number()?,
            group: number()?,
            session: number()?,
            terminal: number()?,
            foreground: number()?,
        })
    }

    pub(super) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.id)
    }

    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.state, 'T' | 't')
    }

    fn has_ended(&self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }
}

/// Returns the running descendants of this process: the command and all processes that the command has
/// started.
pub(super) fn descendants(command: Pid) -> Vec<Process> {
    families(Some(command), |current, process| process.parent == current.id)
}

/// Returns the processes of a command that is no descendant of this process. They are in the command's process
/// group, or have `variable` in their environment, or descend from such a process.
pub(super) fn marked(command: Option<Pid>, variable: &[u8]) -> Vec<Process> {
    let has_variable = |id: i32| {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|other| other == variable)
    };
    let is_command = |id: i32| command.is_some_and(|command| command.as_raw_pid() == id);
    families(command, |_, process| {
        is_command(process.id) || is_command(process.group) || has_variable(process.id)
    })
}

/// Returns the running processes that `is_root` accepts, and their descendants. `is_root` also gets this process.
///
/// Daemons are left out, because they are meant to outlive the command. A process counts as a daemon if
/// it belongs neither to this process's Unix session nor to the command's.
fn families(command: Option<Pid>, is_root: impl Fn(&Process, &Process) -> bool) -> Vec<Process> {
    let (Some(current), Ok(entries)) = (Process::current(), fs::read_dir("/proc")) else {
        return Vec::new();
    };
    let sessions = [current.session, command.map_or(current.session, Pid::as_raw_pid)];
    let mut others: Vec<Process> = entries
        .filter_map(|entry| Process::read(entry.ok()?.file_name().to_str()?))
        .filter(|process| process.id != current.id && sessions.contains(&process.session))
        .collect();
    let mut family = Vec::from_iter(others.extract_if(.., |process| is_root(&current, process)));
    let mut next = 0;
    while let Some(parent) = family.get(next).map(|process| process.id) {
        family.extend(others.extract_if(.., |process| process.parent == parent));
        next += 1;
    }
    family.retain(|process| !process.has_ended());
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_of_program_with_odd_name_is_parsed() {
        let process = Process::parse("7 (a) b (c) T 1 2 3 34816 5 4194304 110 0 0").unwrap();
        assert_eq!(
            process,
            Process {
                id: 7,
                state: 'T',
                parent: 1,
                group: 2,
                session: 3,
                terminal: 34816,
                foreground: 5,
            }
        );
        for wrong in ["", "7 (a", "7 (a) ", "7 (a) T 1 2 3"] {
            assert_eq!(Process::parse(wrong), None, "{wrong}");
        }
    }
}
