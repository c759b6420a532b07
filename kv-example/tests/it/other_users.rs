//! Tests of nodes without a key, and of other users of their machine. Only root can act as another user.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use test_support::Ran;

use crate::process::{Cluster, PROGRAM, start_cluster};

const ALICE: u32 = 40_001;
const BOB: u32 = 40_002;

/// A folder that all users can write, with a copy of the program.
struct Shared(TempDir);

impl Shared {
    fn new() -> Option<Shared> {
        if Command::new("true").uid(ALICE).status().is_err() {
            test_support::skip("only root can act as another user");
            return None;
        }
        let shared = Shared(tempfile::tempdir().unwrap());
        fs::set_permissions(&shared.0, Permissions::from_mode(0o777)).unwrap();
        // If this process wrote the copy, a child of another test could inherit the open file, and keep it busy.
        Ran::of(Command::new("install").arg(PROGRAM).arg(shared.program())).ok();
        Some(shared)
    }

    fn program(&self) -> PathBuf {
        self.0.path().join("kv-example")
    }

    fn command(&self, user: u32, cluster: &Cluster, args: &[&str]) -> Command {
        let mut command = Command::new(self.program());
        command.env_clear().uid(user).gid(user).current_dir(&self.0);
        command.args(args).args(["--cluster", &cluster.members]);
        command
    }
}

#[test]
fn other_user_is_refused_on_both_ports() {
    let Some(shared) = Shared::new() else { return };
    let mut cluster = start_cluster(1, &["--http", "127.0.0.1:0"]);
    cluster.run(&["put", "k", "secret"]).ok();
    let advice = ["the caller is user 40001", "raftctl key", "--insecure"];
    Ran::of(&mut shared.command(ALICE, &cluster, &["get", "k"])).fails(2, &advice);
    cluster.node(1).logs(&advice);

    let (host, port) = cluster.http(1).split_once(':').unwrap();
    let get = format!(
        "exec 3<>/dev/tcp/{host}/{port}; printf 'GET /v1/kv/k HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
    );
    let response = Ran::of(Command::new("bash").uid(BOB).args(["-c", &get]).current_dir("/")).ok();
    assert!(response.text().starts_with("HTTP/1.1 403"), "{response:?}");
    assert!(response.text().contains("the caller is user 40002"), "{response:?}");
    cluster.node(1).logs(&["HTTP access refused", "the caller is user 40002"]);
}

#[test]
fn user_reaches_node_of_another_only_if_both_agree() {
    let Some(shared) = Shared::new() else { return };
    let mut cluster = Cluster::new(PROGRAM, 1, &[]);
    let node = ["node", "--id", "1", "--data", "data"];
    let mut first = shared.command(ALICE, &cluster, &node);
    cluster.start(1, first.arg("--init"));
    Ran::of(&mut shared.command(ALICE, &cluster, &["put", "k", "v"])).ok();
    cluster.run(&["get", "k"]).ok();

    cluster.terminate(1);
    let mut second = shared.command(ALICE, &cluster, &node);
    cluster.start(1, second.arg("--insecure"));
    let mut get = shared.command(BOB, &cluster, &["get", "k"]);
    Ran::of(&mut get).fails(2, &["the port belongs to user 40001"]);
    assert_eq!(Ran::of(get.env("RAFT_INSECURE", "true")).ok().text(), "v\n");

    let Some(mut unshare) = in_user_namespace(BOB, "--map-root-user") else { return };
    unshare.arg(shared.program()).args(["get", "k", "--cluster", &cluster.members]);
    Ran::of(&mut unshare).fails(2, &["outside of this user namespace"]);
}

/// Returns a command that takes a program, and runs it in a new user namespace.
fn in_user_namespace(user: u32, option: &str) -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.uid(user).gid(user).current_dir("/").arg(option);
        command
    };
    if !unshare().arg("true").output().is_ok_and(|it| it.status.success()) {
        test_support::skip("users cannot create user namespaces");
        return None;
    }
    Some(unshare())
}

#[test]
fn node_that_cannot_name_its_own_user_does_not_start() {
    let Some(shared) = Shared::new() else { return };
    let Some(mut unshare) = in_user_namespace(ALICE, "--user") else { return };
    let cluster = Cluster::new(PROGRAM, 1, &[]);
    unshare.current_dir(&shared.0).arg(shared.program());
    unshare.args(["node", "--init", "--id", "1", "--data", "data", "--cluster", &cluster.members]);
    Ran::of(&mut unshare).fails_last(2, &["would refuse every caller", "raftctl key"]);
}

#[test]
fn key_of_another_owner_is_refused_only_if_all_can_read_it() {
    let Some(shared) = Shared::new() else { return };
    let mut cluster = Cluster::new(PROGRAM, 1, &[]);
    let folder = shared.0.path().join("secrets");
    fs::create_dir(&folder).unwrap();
    let key = folder.join("cluster.key");
    Ran::of(Command::new(PROGRAM).arg("key").arg(&key)).ok();
    cluster.restart_with(1, &["--init", "--tls", key.to_str().unwrap()]);
    let key = folder.join("copy.key");
    fs::copy(folder.join("cluster.key"), &key).unwrap();
    symlink(&key, shared.0.path().join("copy")).unwrap();
    let put = |folder_mode, key_mode| {
        for (path, mode) in [(&folder, folder_mode), (&key, key_mode)] {
            chown(path, None, Some(ALICE)).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        Ran::of(&mut shared.command(ALICE, &cluster, &["put", "k", "v", "--tls", "copy"]))
    };
    put(0o755, 0o440).ok();
    put(0o750, 0o644).ok();
    put(0o755, 0o644).fails(2, &["copy: the key has the mode 644", "chmod o-rw"]);
}

#[test]
fn node_starts_on_what_root_has_restored_or_recovered() {
    let Some(shared) = Shared::new() else { return };
    let mut cluster = start_cluster(1, &[]);
    let (backup, members) = (cluster.path("backup"), cluster.members.clone());
    cluster.run(&["put", "k", "v"]).ok();
    cluster.run(&["backup", "--to", &backup]).ok();
    cluster.terminate(1);
    let home = shared.0.path().join("home");
    fs::create_dir(&home).unwrap();
    chown(&home, Some(ALICE), Some(ALICE)).unwrap();
    for args in [&["restore", "--from", &backup][..], &["recover", "--yes"]] {
        let mut as_root = Command::new(PROGRAM);
        Ran::of(as_root.args(args).args(["--members", &members, "--data"]).arg(home.join("data")))
            .ok();
        let mut node =
            shared.command(ALICE, &cluster, &["node", "--id", "1", "--data", "home/data"]);
        cluster.start(1, &mut node);
        assert_eq!(cluster.run(&["get", "k"]).ok().text(), "v\n");
        cluster.terminate(1);
    }
}

#[test]
fn directory_in_which_all_may_replace_files_is_refused() {
    let Some(shared) = Shared::new() else { return };
    let mut cluster = Cluster::new(PROGRAM, 1, &[]);
    let data = shared.0.path().join("data");
    fs::create_dir(&data).unwrap();
    let mut node =
        shared.command(ALICE, &cluster, &["node", "--auto", "--id", "1", "--data", "data"]);
    // The modes of `/tmp`, and of a volume with `fsGroup`.
    for mode in [0o1777, 0o2777] {
        fs::set_permissions(&data, Permissions::from_mode(mode)).unwrap();
        cluster.start(1, &mut node);
        cluster.terminate(1);
    }
    fs::set_permissions(&data, Permissions::from_mode(0o777)).unwrap();
    Ran::of(&mut node).fails_last(2, &["all users may replace", "chown"]);
}
