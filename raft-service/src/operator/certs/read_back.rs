//! Reads the folders as a node or a client does, to check that their certificates work.

use std::path::Path;

use raft_rsm::transport::Tls;

use super::authority::{Folder, State};
use crate::client::read_chain;

/// Returns why the owner of the folder cannot connect with it. `is_wanted` says whether the command line asks
/// for this folder. Any other folder may well be revoked, or have been moved to the machine of its owner.
pub(super) fn problem(folder: &Folder, is_wanted: bool) -> Option<String> {
    let dir = &folder.dir;
    match folder.state {
        State::Revoked => is_wanted.then(|| {
            format!("{} is revoked; delete the folder, and run this command again", dir.display())
        }),
        State::Kept if !is_wanted && !dir.join("tls.crt").exists() => None,
        State::Kept | State::New => verify(dir).err().map(|problem| {
            format!(
                "{} cannot be used: {problem}; correct the folder, or use --renew",
                dir.display()
            )
        }),
    }
}

fn verify(dir: &Path) -> Result<(), String> {
    let tls = Tls::open(dir).map_err(|error| error.to_string())?;
    tls.authenticate(&read_chain(dir)?).map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_with_a_byte_order_mark_works() {
        let out = tempfile::tempdir().unwrap();
        let mut authority = super::super::Authority::new("c".to_owned()).unwrap();
        authority.enrol(out.path(), "read", "read", [].into()).unwrap();
        authority.write(out.path(), std::time::Duration::from_hours(24), false).unwrap();
        let path = out.path().join("read/tls.crt");
        std::fs::write(&path, format!("\u{feff}{}", std::fs::read_to_string(&path).unwrap()))
            .unwrap();
        assert_eq!(verify(&out.path().join("read")), Ok(()));
    }
}
