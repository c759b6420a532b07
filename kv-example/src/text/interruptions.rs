//! Tests of imports in a simulated cluster. Most stop an import at each moment of its work.

use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, join, select};
use raft_rsm::ClientOptions;
use raft_sim::{Cluster, Simulation};

use super::*;
use crate::clerk::Clerk;
use crate::store::{Store, Version};

const OLD: &[u8] = b"a\nb\nsame\nc\nd\n";
const NEW: &[u8] = b"1\n2\nsame\n3";
const NEXT: &[u8] = b"x\ny\n";

async fn import(clerk: &Clerk, text: &[u8]) -> Result<Imported, ImportError> {
    let statistics = statistics(&mut { text }).unwrap();
    Import { clerk, statistics, window: NonZeroUsize::MIN, progress: &|_| () }.run(text).await
}

async fn exported(clerk: &Clerk) -> Vec<u8> {
    let mut text = Vec::new();
    export(clerk, &mut text).await.unwrap();
    text
}

fn play<F: Future<Output = ()> + Send + 'static>(
    scenario: impl FnOnce(Cluster<Store>, Clerk) -> F,
) {
    let run = Simulation::new(0).nodes(1).machine(Store::default).scenario(
        |_| (),
        |cluster| {
            let clerk = Clerk::new(cluster.client(0, ClientOptions::default()));
            scenario(cluster, clerk)
        },
    );
    run.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Returns 40 moments in the course of an import.
async fn moments(cluster: &Cluster<Store>, clerk: &Clerk) -> Vec<Duration> {
    import(clerk, OLD).await.unwrap();
    let begin = cluster.now();
    import(clerk, NEW).await.unwrap();
    let time = cluster.now() - begin;
    (0..40).map(|step| time * step / 40).collect()
}

#[test]
fn stopped_import_leaves_one_whole_text() {
    play(async |cluster, clerk| {
        let mut texts = Vec::new();
        for moment in moments(&cluster, &clerk).await {
            import(&clerk, OLD).await.unwrap();
            let mut stopped = pin!(import(&clerk, NEW));
            let has_ended =
                matches!(select(&mut stopped, pin!(cluster.sleep(moment))).await, Either::Left(_));
            texts.push(exported(&clerk).await);
            import(&clerk, NEXT).await.unwrap();
            let keys =
                clerk.scan("", None, 100).await.unwrap().entries.into_iter().map(|(key, _)| key);
            assert_eq!(Vec::from_iter(keys), ["0000000001", "0000000002", "import"]);
            // The import was only paused. It must now fail, or replace the whole text.
            if !has_ended {
                let _ = stopped.await;
                assert!([NEW, NEXT].contains(&&*exported(&clerk).await), "{moment:?}");
            }
        }
        texts.sort();
        texts.dedup();
        assert_eq!(texts, [NEW, OLD]);
    });
}

#[test]
fn export_during_import_prints_one_whole_text() {
    play(async |cluster, clerk| {
        for moment in moments(&cluster, &clerk).await {
            import(&clerk, OLD).await.unwrap();
            let export = async {
                cluster.sleep(moment).await;
                exported(&clerk).await
            };
            let (imported, text) = join(import(&clerk, NEW), export).await;
            imported.unwrap();
            assert!([OLD, NEW].contains(&&*text), "{moment:?}: {}", text.escape_ascii());
        }
    });
}

#[test]
fn import_shares_commits() {
    play(async |cluster, clerk| {
        import(&clerk, b"").await.unwrap();
        let begin = cluster.now();
        clerk.put("key", "value".into(), Version::ABSENT).await.unwrap();
        let commit = cluster.now() - begin;
        clerk.delete(MANIFEST_KEY, None).await.unwrap();

        let text = "line\n".repeat(6_000);
        let statistics = statistics(&mut text.as_bytes()).unwrap();
        let window = NonZeroUsize::new(2048).unwrap();
        let import = Import { clerk: &clerk, statistics, window, progress: &|_| () };
        let begin = cluster.now();
        import.run(text.as_bytes()).await.unwrap();
        let time = cluster.now() - begin;
        assert!(time < commit * 6_000 / 100, "{time:?}, and {commit:?} a commit");
    });
}
