//! Replaces `bucket.rs` in a program without the feature `cloud`.

use std::path::Path;

use raft_rsm::host::GroupId;

use crate::failure::Failure;

pub(crate) enum Bucket {}

impl Bucket {
    pub(crate) fn open(url: &str) -> Result<Bucket, Failure> {
        Err(Failure::environment(format!(
            "{url}: for an object store, build the program with --features raft-service/cloud"
        )))
    }

    pub(crate) async fn upload(&self, _: &Path) -> Result<(), Failure> {
        match *self {}
    }

    pub(crate) async fn download(&self, _: &Path, _: Option<&[GroupId]>) -> Result<(), Failure> {
        match *self {}
    }
}
