//! Reads the TOML file of `--config`, and checks that the program knows its keys.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::{Args, Command};
use toml::de::{DeTable, DeValue};

use super::sources::{COMMON, ONLY_FLAGS, Scope, is_node, options};
use crate::NodeArgs;

const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// A syntax error shows this much of its line.
const SHOWN_BYTES_MAX: usize = 80;

/// The keys of a configuration file, indexed by table path and option name.
#[derive(Debug, Default)]
pub(super) struct File {
    keys: BTreeMap<(Vec<String>, String), Key>,
    /// The tables of commands that run a node.
    node_tables: Vec<Vec<String>>,
}

#[derive(Debug)]
pub(super) struct Key {
    /// The file name and line number of the key, for messages.
    pub(super) origin: String,
    /// The value, or the items of an array.
    pub(super) values: Vec<OsString>,
}

impl File {
    pub(super) fn read(path: &Path, program: &Command) -> Result<File, String> {
        let name = path.display();
        let text = crate::text::read_file(path, FILE_BYTES_MAX)
            .map_err(|error| format!("cannot read the options in {name}: {error}"))?;
        let line_ends = Vec::from_iter(text.match_indices('\n').map(|(offset, _)| offset));
        let line_index = |offset: usize| line_ends.partition_point(|end| *end < offset);
        let place = |offset: usize| format!("{name}, line {}", line_index(offset) + 1);
        let table = DeTable::parse(&text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            // The quoted line shows invisible characters, such as a no-break space.
            let line = text.lines().nth(line_index(offset)).unwrap_or_default();
            format!(
                "{}: {} in {:?}; expected TOML, such as timeout = \"5s\"",
                place(offset),
                error.message(),
                &line[..line.floor_char_boundary(SHOWN_BYTES_MAX)]
            )
        })?;
        let mut file = File::default();
        // A program that runs no node, such as `raftctl`, may be given a node's configuration file. That file
        // may have keys that only the node's own program knows. So skip unknown keys here, and let the node's
        // program check them.
        let skips_unknown = lacks_nodes(program) && is_of_node(table.get_ref(), program);
        file.add(table.get_ref(), program, &[], skips_unknown, &place)?;
        Ok(file)
    }

    /// Returns the key that sets an option of the command at `path`.
    pub(super) fn find(&self, option: &str, scope: Scope, path: &[String]) -> Option<&Key> {
        let in_table = |path: &[String]| self.keys.get(&(path.to_vec(), option.to_owned()));
        in_table(path).or_else(|| in_table(&[]).filter(|_| scope == Scope::Program))
    }

    /// Returns the key that sets `option` in the table of a command that runs a node, such as `[node]`. Fails
    /// if several such tables give the option different values.
    pub(super) fn find_of_node(&self, option: &str) -> Result<Option<&Key>, String> {
        let find = |table: &Vec<String>| self.keys.get(&(table.clone(), option.to_owned()));
        let mut keys = self.node_tables.iter().filter_map(find);
        let Some(first) = keys.next() else { return Ok(None) };
        match keys.find(|key| key.values != first.values) {
            Some(other) => Err(format!(
                "{} and {} differ in `{option}`; use --{option}",
                first.origin, other.origin
            )),
            None => Ok(Some(first)),
        }
    }

    /// Adds the keys of the table of `command`.
    fn add(
        &mut self,
        table: &DeTable<'_>,
        command: &Command,
        path: &[String],
        skips_unknown: bool,
        place: &dyn Fn(usize) -> String,
    ) -> Result<(), String> {
        let known = known_keys(command, path);
        if is_node(command) {
            self.node_tables.push(path.to_vec());
        }
        for (key, value) in table.iter() {
            let origin = place(key.span().start);
            let key = key.get_ref();
            let name = key.replace('_', "-");
            if let DeValue::Table(table) = value.get_ref() {
                let Some(subcommand) = command.find_subcommand(&name) else {
                    if skips_unknown {
                        if path.is_empty() && ["node", "host"].contains(&&*name) {
                            let node = NodeArgs::augment_args(Command::new("node"));
                            self.add(table, &node, &[name], true, place)?;
                        }
                        continue;
                    }
                    return Err(format!("{origin}: unknown table `{key}`; expected a command"));
                };
                let path = [path, &[subcommand.get_name().to_owned()]].concat();
                self.add(table, subcommand, &path, false, place)?;
                continue;
            }
            if ONLY_FLAGS.contains(&&*name) {
                return Err(format!("{origin}: --{name} can be given only on the command line"));
            }
            if !known.contains(&name) {
                if skips_unknown {
                    continue;
                }
                return Err(format!("{origin}: unknown key `{key}`; {}", advice(command, &name)));
            }
            let values = match value.get_ref().as_array() {
                Some(items) => items.iter().map(|item| scalar(item.get_ref())).collect(),
                None => scalar(value.get_ref()).map(|value| vec![value]),
            };
            let values = values.ok_or_else(|| {
                format!("{origin}: `{key}` must be a string, a number, true, false, or an array of these")
            })?;
            let key = Key { origin: origin.clone(), values };
            if self.keys.insert((path.to_vec(), name.clone()), key).is_some() {
                return Err(format!("{origin}: `{name}` is set twice"));
            }
        }
        Ok(())
    }
}

/// Returns whether none of the program's subcommands runs a node, as is the case for `raftctl`. Such a
/// program still accepts a node's configuration file.
fn lacks_nodes(program: &Command) -> bool {
    program.has_subcommands() && !program.get_subcommands().any(is_node)
}

/// Returns whether this is a node's configuration file. Such a file either sets an option that only a node
/// takes, or has a table for a node, such as `[node]`.
fn is_of_node(file: &DeTable<'_>, program: &Command) -> bool {
    let mut of_node = shared_keys(&NodeArgs::augment_args(Command::new("node")), &[]);
    // Leave out the options that other commands have too, because they do not show that the file belongs to
    // a node.
    of_node.retain(|name| !COMMON.contains(&&**name) && name != "json");
    let has_key = |table: &DeTable<'_>| {
        table.keys().any(|key| of_node.contains(&key.get_ref().replace('_', "-")))
    };
    let is_table_of_node = |name: &str, table| {
        name == "node"
            || name == "host"
            || (program.find_subcommand(name).is_none() && has_key(table))
    };
    has_key(file)
        || file.iter().any(|(name, value)| {
            value.get_ref().as_table().is_some_and(|table| is_table_of_node(name.get_ref(), table))
        })
}

fn known_keys(command: &Command, path: &[String]) -> Vec<String> {
    if !path.is_empty() {
        return options(command, path).iter().map(|(name, ..)| (*name).to_owned()).collect();
    }
    let mut keys = shared_keys(command, path);
    if lacks_nodes(command) {
        keys.extend(shared_keys(&NodeArgs::augment_args(Command::new("node")), &[]));
    }
    keys
}

fn shared_keys(command: &Command, path: &[String]) -> Vec<String> {
    let own = options(command, path).into_iter().filter(|(.., scope)| *scope == Scope::Program);
    let inner = command.get_subcommands().flat_map(|subcommand| {
        shared_keys(subcommand, &[path, &[subcommand.get_name().to_owned()]].concat())
    });
    own.map(|(name, ..)| name.to_owned()).chain(inner).collect()
}

fn advice(command: &Command, key: &str) -> String {
    let has_it =
        |command: &&Command| command.get_arguments().any(|arg| arg.get_long() == Some(key));
    match command.get_subcommands().find(has_it) {
        Some(owner) => {
            format!("put it into the table of its command, such as [{}]", owner.get_name())
        }
        None if lacks_nodes(command) => {
            "expected the name of an option that --help lists; put an option of the service into [node]".to_owned()
        }
        None => "expected the name of an option that --help lists".to_owned(),
    }
}

fn scalar(value: &DeValue<'_>) -> Option<OsString> {
    let text = match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => {
            i128::from_str_radix(number.as_str(), number.radix()).ok()?.to_string()
        }
        DeValue::Float(number) => number.as_str().to_owned(),
        DeValue::Boolean(is_set) => is_set.to_string(),
        DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => return None,
    };
    Some(text.into())
}
