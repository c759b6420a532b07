//! The files of a certificate, as people save them.

use std::path::PathBuf;
use std::{fs, io};

use raft_rsm::transport::Tls;
use raft_rsm::{NodeId, block_on};

use super::authority::{Authority, generate_key, numbered};
use super::secured::Secured;
use crate::sockets::Sockets;

#[test]
fn files_from_an_editor_are_read() {
    let site = Secured::new(Sockets::Std, 1, 1);
    site.tls("read");
    let edited = |pem: &str| format!("\u{feff}{}\r\n", pem.replace('\n', " \r\n  "));
    for (name, before) in [
        ("tls.crt", String::new()),
        ("tls.key", String::new()),
        ("ca.crt", edited(&Authority::new("other").0.pem())),
    ] {
        let path = site.folder("read").join(name);
        fs::write(&path, before + edited(&fs::read_to_string(&path).unwrap()).trim_end()).unwrap();
    }
    assert_eq!(block_on(site.client(Tls::open(site.folder("read")).unwrap()).query(&())), Ok(0));
}

/// `cat` joins two files in one line if the first one lacks its last line end.
#[test]
fn joined_files_keep_all_their_items() {
    let site = Secured::new(Sockets::Std, 1, 1);
    site.tls("read");
    let joined = format!(
        "subject=CN = other\n{}{}\n\n",
        Authority::new("other").0.pem().trim_end(),
        site.authority.0.pem()
    );
    fs::write(site.folder("read").join("ca.crt"), joined).unwrap();
    assert_eq!(block_on(site.client(Tls::open(site.folder("read")).unwrap()).query(&())), Ok(0));
}

#[test]
fn revocation_applies_in_spite_of_broken_key() {
    revocation_applies_after(|key| fs::write(key, ""));
}

#[test]
fn revocation_applies_in_spite_of_missing_key() {
    revocation_applies_after(fs::remove_file);
}

fn revocation_applies_after(break_key: fn(PathBuf) -> io::Result<()>) {
    let mut site = Secured::new(Sockets::Std, 0, 1);
    let tls = site.tls("node/1");
    site.start_with(1, tls.clone());
    let client = site.client(site.tls_with("stolen", &numbered("raft://test/write", 7)));
    break_key(site.folder("node/1").join("tls.key")).unwrap();
    site.authority.revoke(&site.folder("node/1"), 7);
    assert!(tls.reload().unwrap_err().to_string().contains("tls.key"));
    let error = block_on(client.status(NodeId(1))).unwrap_err().to_string();
    assert!(error.contains("revoked"), "{error}");
    site.serves();
}

/// A named pipe gives the first read another key, and lets the test replace the file during this read.
#[cfg(target_os = "linux")]
#[test]
fn open_succeeds_while_files_are_replaced() {
    use std::io::Write;

    let site = Secured::new(Sockets::Std, 0, 1);
    let dir = site.folder("read");
    site.authority.issue(&dir, &super::authority::certificate("raft://test/read"));
    let key = dir.join("tls.key");
    let new_key = dir.join("new.key");
    fs::rename(&key, &new_key).unwrap();
    // The test does not run `mkfifo`: a child process would briefly hold the sockets and locks of
    // all other tests.
    rustix::fs::mkfifoat(rustix::fs::CWD, &key, rustix::fs::Mode::RWXU).unwrap();
    let opening = std::thread::spawn(move || Tls::open(dir));
    let mut pipe = fs::File::options().write(true).open(&key).unwrap();
    pipe.write_all(generate_key().serialize_pem().as_bytes()).unwrap();
    fs::rename(&new_key, &key).unwrap();
    drop(pipe);
    opening.join().unwrap().unwrap();
}

#[test]
fn error_names_the_unusable_file() {
    let site = Secured::new(Sockets::Std, 0, 1);
    site.authority.revoke(&site.folder(""), 1);
    let list = fs::read(site.folder("ca.crl")).unwrap();
    let other_key = generate_key().serialize_pem();
    let wide = site.authority.0.pem().encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (number, (name, contents, problem)) in [
        ("tls.key", Some(other_key.into_bytes()), "not a usable key"),
        ("tls.key", None, "TLS needs a folder with"),
        (
            "tls.crt",
            Some(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----".to_vec()),
            "X.509",
        ),
        ("tls.crt", Some(vec![b'x'; 5 << 20]), "more than"),
        ("ca.crt", Some(wide), "UTF-8"),
        ("ca.crl", Some(Vec::new()), "PEM"),
        ("ca.crl", Some(list.repeat(2)), "two lists"),
        ("ca.crl", Some(vec![0x30, 0x82]), "PEM"),
        (
            "ca.crl",
            Some([list.clone(), list.iter().flat_map(|it| [*it, 0]).collect()].concat()),
            "UTF-8",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let owner = format!("read/{number}");
        site.tls(&owner);
        let path = site.folder(&owner).join(name);
        contents.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        let error = Tls::open(site.folder(&owner)).unwrap_err().to_string();
        assert!(error.starts_with(path.to_str().unwrap()) && error.contains(problem), "{error}");
    }
}
