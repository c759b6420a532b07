//! Compares the [`Program`] of a node without entries with that of a peer.

use raft_core::NodeId;

use crate::Quoted;
use crate::program::{Program, RIGHT_PROGRAM};
use crate::user_types::shape::CommandShapes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProgramMatch {
    /// The programs have no part that both report.
    Unknown,
    Same,
    /// The text names both sides and the remedy.
    OtherService(String),
    OtherMigration(String),
}

impl Program {
    fn command_shapes(&self) -> Option<CommandShapes> {
        postcard::from_bytes(self.commands.as_ref()?).ok()
    }

    /// Compares this program of the node `own` with the program that `peer` has reported.
    pub(crate) fn compare(
        &self,
        own: NodeId,
        peer: NodeId,
        theirs: Option<&Program>,
    ) -> ProgramMatch {
        let Some(theirs) = theirs else { return ProgramMatch::Unknown };
        let names = self.service.as_deref().zip(theirs.service.as_deref());
        if let Some((our_name, their_name)) = names.filter(|(ours, theirs)| ours != theirs) {
            return ProgramMatch::OtherService(format!(
                "node {own} runs the service {}, but node {peer} runs {}; restart the wrong one with the right \
                 program, on the same directory",
                Quoted(our_name),
                Quoted(their_name)
            ));
        }
        let commands = self.command_shapes().zip(theirs.command_shapes());
        let misread = |(ours, theirs): (CommandShapes, CommandShapes)| {
            let foreign = || theirs.foreign_to(&ours).filter(|_| names.is_none());
            ours.changes_since(&theirs).misread.or_else(foreign)
        };
        if let Some(place) = commands.and_then(misread) {
            return ProgramMatch::OtherService(format!(
                "node {own} would misread the commands of node {peer}: {place}; restart the wrong one with the right \
                 program, on the same directory"
            ));
        }
        let ours = self.migrations.iter().zip(&self.latest_migrations);
        let mut migrations = (1..).zip(ours.zip(&theirs.migrations));
        let shares_migrations = migrations.clone().next().is_some();
        match migrations.find(|(_, ((old, new), theirs))| old != theirs && new != theirs) {
            Some((version, ((_, edited), ran))) => ProgramMatch::OtherMigration(format!(
                "the migration to version {version} differs between nodes {own} and {peer}, so they would get \
                 different databases; undo the edit; if node {own} has the edit, and it changes no result, begin \
                 the script with the line `-- harmless edit: {ran:08x} -> {edited:08x}`"
            )),
            None if names.is_some() || shares_migrations => ProgramMatch::Same,
            None => ProgramMatch::Unknown,
        }
    }
}

impl ProgramMatch {
    pub(crate) fn difference(&self) -> Option<&str> {
        match self {
            ProgramMatch::OtherService(text) | ProgramMatch::OtherMigration(text) => Some(text),
            ProgramMatch::Unknown | ProgramMatch::Same => None,
        }
    }

    /// Returns the reason to wait, if the programs differ.
    pub(crate) fn wait(&self) -> Option<String> {
        self.difference().map(|text| format!("{RIGHT_PROGRAM}{text}"))
    }

    /// Returns the reason why a new node must not join these members. During a rename the members have two names,
    /// so one member with the node's name suffices.
    pub(crate) fn objection<'a>(
        mut members: impl Iterator<Item = &'a ProgramMatch> + Clone,
    ) -> Option<String> {
        let has_name = members.clone().any(|it| *it == ProgramMatch::Same);
        let counts =
            |it: &&ProgramMatch| !(has_name && matches!(it, ProgramMatch::OtherService(_)));
        members.by_ref().filter(counts).find_map(ProgramMatch::wait)
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    fn compare(ours: (Option<&str>, &[u32]), theirs: (Option<&str>, &[u32], u32)) -> ProgramMatch {
        let program = |name: Option<&str>, migrations: &[u32]| Program {
            service: name.map(str::to_owned),
            migrations: migrations.to_vec(),
            latest_migrations: migrations.to_vec(),
            commands: None,
        };
        let reported = program(theirs.0, theirs.1).reported_at(theirs.2, 0);
        program(ours.0, ours.1).compare(NodeId(1), NodeId(2), reported.as_deref())
    }

    #[test]
    fn names_are_compared_only_if_both_have_one() {
        assert_eq!(compare((Some("a"), &[]), (None, &[], 1)), ProgramMatch::Unknown);
        assert_eq!(compare((None, &[]), (Some("a"), &[], 1)), ProgramMatch::Unknown);
        assert_eq!(compare((Some("a"), &[]), (Some("a"), &[], 1)), ProgramMatch::Same);
        let other = compare((Some("a"), &[]), (Some("b"), &[], 1)).wait().unwrap();
        assert!(other.contains(r#"service "a", but node 2 runs "b""#), "{other}");
    }

    #[test]
    fn swapped_variants_differ_but_a_last_variant_does_not() {
        fn of<C: serde::de::DeserializeOwned>() -> Program {
            Program {
                commands: postcard::to_allocvec(&CommandShapes::of::<C>(1)).ok(),
                ..Program::default()
            }
        }
        macro_rules! commands {
            ($($variant:ident),*) => {{
                #[derive(Serialize, Deserialize)]
                enum Command { $($variant(u64)),* }
                of::<Command>()
            }};
        }
        let members = commands!(Deposit, Withdraw).reported_at(1, 0);
        let compare = |ours: Program| ours.compare(NodeId(1), NodeId(2), members.as_deref());
        assert!(compare(commands!(Withdraw, Deposit)).wait().unwrap().contains("would misread"));
        assert_eq!(compare(commands!(Deposit, Withdraw, Close)), ProgramMatch::Unknown);
        assert_eq!(compare(commands!(Deposit)), ProgramMatch::Unknown);
    }

    #[test]
    fn only_migrations_that_have_run_are_compared() {
        assert_eq!(compare((None, &[1, 2]), (None, &[1, 3], 1)), ProgramMatch::Same);
        assert_eq!(compare((None, &[1]), (None, &[1, 3], 2)), ProgramMatch::Same);
        let edited = compare((None, &[1, 2]), (None, &[1, 3], 2)).wait().unwrap();
        assert!(edited.contains("00000003 -> 00000002"), "{edited}");
        assert!(compare((None, &[1]), (None, &[2], 0)).wait().is_some());
    }

    #[test]
    fn one_member_excuses_a_name_but_no_migration() {
        let objects = |members: &[ProgramMatch]| ProgramMatch::objection(members.iter()).is_some();
        let renamed = || ProgramMatch::OtherService(String::new());
        assert!(objects(&[renamed(), ProgramMatch::Unknown]));
        assert!(!objects(&[renamed(), ProgramMatch::Same]));
        assert!(objects(&[ProgramMatch::OtherMigration(String::new()), ProgramMatch::Same]));
    }
}
