//! The applier reports its work, which causes snapshots, only while snapshots hold up no commands.

use super::*;
use crate::testing::fakes::Inline;

/// Each command is its own time in seconds.
struct Timed {
    clock: Arc<Inline>,
    snapshot_time: Duration,
}

impl StateMachine for Timed {
    type Command = u8;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, time: u8) {
        self.clock.advance(seconds(time.into()));
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        self.clock.advance(self.snapshot_time);
        Box::new(|_: &mut dyn Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// Takes a snapshot, and applies two commands. Returns the seconds of work that the applier reports for them.
fn work_after_snapshot(snapshot_time: Duration, times: [u8; 2]) -> u32 {
    let clock = Arc::new(Inline::default());
    let intake = Arc::new(Intake::new(&Options::new(NodeId(1))));
    let shared = Shared { tasks: Tasks::new(intake, Arc::clone(&clock) as _), ..applier().shared };
    let machine = Box::new(Timed { clock, snapshot_time });
    let mut applier = Applier::new(machine, 1, CHECK_ENTRIES, shared);
    carry_out(&mut applier, [apply(1, &[(0, 0)]), Work::Snapshot { after: LogIndex::ZERO }]);
    carry_out(&mut applier, [apply(2, &[(times[0], 0)]), apply(3, &[(times[1], 0)])]);
    let micros = reports(&applier).into_iter().map(|report| {
        let Report::Applied { summary, .. } = report else { return 0 };
        summary.busy_micros
    });
    micros.sum::<u32>() / 1_000_000
}

#[test]
fn work_after_a_quick_snapshot_counts() {
    assert_eq!(work_after_snapshot(Duration::from_millis(200), [0, 30]), 30);
}

#[test]
fn no_work_counts_after_a_copy_in_snapshot() {
    assert_eq!(work_after_snapshot(seconds(1), [0, 30]), 0);
}

#[test]
fn copy_in_the_first_apply_and_later_work_do_not_count() {
    assert_eq!(work_after_snapshot(Duration::ZERO, [12, 30]), 0);
}
