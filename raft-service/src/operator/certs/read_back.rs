//! Reads the folders as a node or a client does, to check that their certificates work.

use std::path::Path;

use raft_rsm::transport::Tls;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::authority::{Folder, State};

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
    let chain = CertificateDer::pem_file_iter(dir.join("tls.crt")).into_iter().flatten();
    let chain: Vec<_> = chain.map_while(Result::ok).collect();
    tls.authenticate(&chain).map(drop).map_err(|error| error.to_string())
}
