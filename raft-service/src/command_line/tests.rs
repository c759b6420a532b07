use clap::{Args, Subcommand};

use super::*;
use crate::{NodeArgs, OperatorCommand};

fn program() -> Command {
    let node = NodeArgs::augment_args(Command::new("node"));
    let program = OperatorCommand::augment_subcommands(Command::new("p").subcommand(node));
    sources::describe(program)
}

/// Returns the command line with the values of the variables and the file.
fn completed(
    line: &str,
    variables: &[(&str, &str)],
    file: impl AsRef<[u8]>,
) -> Result<String, String> {
    completed_by(&program(), line, variables, file)
}

fn completed_by(
    program: &Command,
    line: &str,
    variables: &[(&str, &str)],
    file: impl AsRef<[u8]>,
) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("p.toml");
    std::fs::write(&path, file).unwrap();
    let environment = |name: &str| match name {
        "RAFT_CONFIG" => Some(path.clone().into()),
        _ => variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into()),
    };
    let args: Vec<_> = format!("p {line}").split(' ').map(OsString::from).collect();
    let settings = settings(program, &args, &environment).map_err(|error| error.to_string())?;
    let args = insert(program, args, &settings);
    Ok(args[1..].join(" ".as_ref()).into_string().unwrap())
}

#[test]
fn definition_is_valid_and_each_command_has_json() {
    program().debug_assert();
    for command in program().get_subcommands() {
        assert!(command.get_arguments().any(|arg| arg.get_id() == "json"), "{command}");
        let help = command.clone().render_help().to_string();
        assert!(!help.contains("{program}") && !help.contains("kv-example"), "{help}");
        assert!(help.contains("--config") && help.contains("_JSON"), "{help}");
    }
}

#[test]
fn help_names_the_variable_and_has_no_styles() {
    for help in ["A size", "A \x1b[1msize"] {
        let command = Command::new("p").arg(Arg::new("size").long("size").help(help));
        let command = sources::describe(command);
        let help = command.get_arguments().next().unwrap().get_help().unwrap();
        assert_eq!(help.ansi().to_string(), "A size [env: RAFT_SIZE]");
    }
}

#[test]
fn flag_beats_variable_which_beats_file() {
    let file = "\u{feff}cluster = ['a:1', 'b:2']\r\ntimeout = 1\r\n[members]\r\njson = true\r\n";
    let members = |line, variables| completed(line, variables, file).unwrap();
    assert_eq!(members("members", &[]), "members --cluster=a:1,b:2 --timeout=1 --json");
    let variables = [("RAFT_CLUSTER", ""), ("RAFT_TIMEOUT", "2s"), ("RAFT_MEMBERS_JSON", "false")];
    assert_eq!(members("members", &variables), "members --cluster=a:1,b:2 --timeout=2s");
    assert_eq!(members("members --timeout 3", &variables), "members --cluster=a:1,b:2 --timeout 3");
}

#[test]
fn file_is_read_as_its_mark_says() {
    for file in crate::text::with_marks("data = 'Büro'") {
        assert_eq!(completed("node", &[], file).unwrap(), "node --data=Büro");
    }
    let error = completed("node", &[], b"data = 'B\xFCro'").unwrap_err();
    assert!(error.contains("p.toml: byte 9 is not valid UTF-8"), "{error}");
}

#[test]
fn syntax_error_shows_invisible_characters() {
    let error = completed("node", &[], "id = 1\ndata =\u{a0}'d'").unwrap_err();
    assert!(error.contains("line 2") && error.contains(r"data =\u{a0}"), "{error}");
}

#[test]
fn settings_of_a_node_do_not_reach_other_commands() {
    let variables =
        [("RAFT_ID", "1"), ("RAFT_DATA", "d"), ("RAFT_INIT", "1"), ("RAFT_RECOVER_YES", "1")];
    let file = "id = 1\ndata = 'd'";
    for line in ["remove", "snapshot", "add", "recover", "restore", "backup"] {
        assert_eq!(completed(line, &variables, file).unwrap(), line);
    }
    assert_eq!(completed("node", &variables, file).unwrap(), "node --id=1 --data=d");
    assert_eq!(completed("leave", &variables, file).unwrap(), "leave --id=1");
}

#[test]
fn program_without_nodes_accepts_the_file_of_a_node() {
    let raftctl = sources::describe(OperatorCommand::augment_subcommands(Command::new("p")));
    let status = |file| completed_by(&raftctl, "status", &[], file);
    let file = "auto = true\ntls = 'operator'\n[node]\ntls = 'node{id}'\nown-option = 1";
    assert_eq!(status(file).unwrap(), "status --tls=operator");
    for file in ["data = 'd'\nquota = 1\n[put]\nttl = 1", "[coordinator]\nauto = true\nquota = 1"] {
        assert_eq!(status(file).unwrap(), "status");
        assert!(completed("node", &[], file).unwrap_err().contains("unknown"));
    }
    // No node checks these keys.
    for file in ["[nodes]", "tsl = 'a'", "json = true\ntsl = 'a'", "tsl = 'a'\n[backup]\nid = 1"] {
        assert!(status(file).unwrap_err().contains("unknown"), "{file}");
    }
    assert!(status("data = 'd'\n[status]\ntsl = 'a'").unwrap_err().contains("`tsl`"));
}

#[test]
fn own_option_of_a_command_needs_its_name() {
    let file = "timeout = 1\n[backup]\ntimeout = 2\nid = 0x3";
    let line = completed("backup", &[("RAFT_BACKUP_TO", "a,b"), ("RAFT_TO", "c")], file);
    assert_eq!(line.unwrap(), "backup --id=3 --to=a,b --timeout=2");
}

#[test]
fn repeatable_option_takes_an_array_or_commas() {
    let expected = "node --http-host=a --http-host=b";
    assert_eq!(completed("node", &[], "http_host = ['a', 'b']").unwrap(), expected);
    assert_eq!(completed("node", &[("RAFT_HTTP_HOST", "a, b")], "").unwrap(), expected);
}

#[test]
fn flag_for_one_act_overrides_general_setting() {
    assert_eq!(completed("node --rejoin", &[], "auto = true").unwrap(), "node --rejoin");
    let certs = |line| completed(line, &[("RAFT_CLUSTER", "1=a:1")], "").unwrap();
    assert_eq!(certs("certs --out c"), "certs --cluster=1=a:1 --out c");
    assert_eq!(certs("certs --out c --renew"), "certs --out c --renew");
}

#[test]
fn mistake_is_refused_with_its_place() {
    for (line, problem) in [
        ("clutser = 'a:1'", "unknown key `clutser`"),
        ("to = 'd'", "such as [transfer]"),
        ("[nodes]", "unknown table"),
        ("init = true", "only on the command line"),
        ("heartbeat-ms = 'soon'", "invalid value 'soon' for --heartbeat-ms: expected"),
        ("log-format = 'xml'", "expected one of text, json"),
        ("auto = 'perhaps'", "expected true or false"),
        ("data = ['a', 'b']", "one value"),
        ("data = 2020-01-01", "must be a string"),
        ("data = /var/lib", "expected TOML"),
        ("cluster = '1=a:1;2=b:2'", "expected ID=HOST:PORT"),
    ] {
        let error = completed("node", &[], format!("# a node\r\n{line}\r\n")).unwrap_err();
        assert!(error.contains("p.toml, line 2: ") && error.contains(problem), "{error}");
    }
    let error = completed("node", &[("RAFT_ID", "one")], "").unwrap_err();
    assert!(error.contains("RAFT_ID: invalid value 'one'"), "{error}");
}
