//! Limits how much blocking work of one kind runs at the same time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use crate::Runtime;
use crate::sync::{OnDrop, lock};

pub(super) type Work = Box<dyn FnOnce() + Send>;

pub(super) struct Pool {
    runtime: Arc<dyn Runtime>,
    state: Mutex<State>,
}

struct State {
    free: usize,
    /// Each replica has only a few pieces of work at a time, so the number of groups limits this queue.
    waiting: VecDeque<(String, Work)>,
}

impl Pool {
    pub(super) fn new(runtime: &Arc<dyn Runtime>, running_max: usize) -> Arc<Pool> {
        let state = Mutex::new(State { free: running_max, waiting: VecDeque::new() });
        Arc::new(Pool { runtime: Arc::clone(runtime), state })
    }

    pub(super) fn run(self: &Arc<Self>, name: &str, work: Work) {
        let mut state = lock(&self.state);
        if state.free == 0 {
            return state.waiting.push_back((name.to_owned(), work));
        }
        state.free -= 1;
        drop(state);
        self.start(name, work);
    }

    fn start(self: &Arc<Self>, name: &str, work: Work) {
        let pool = Arc::clone(self);
        let work = move || {
            let _also_after_a_panic = OnDrop(|| pool.start_next());
            work();
        };
        self.runtime.spawn_blocking(name, Box::new(work));
    }

    fn start_next(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        let Some((name, work)) = state.waiting.pop_front() else { return state.free += 1 };
        drop(state);
        self.start(&name, work);
    }
}

#[test]
fn pool_queues_work_beyond_its_limit_and_survives_a_panic() {
    use std::sync::mpsc::channel;
    let pool = Pool::new(&(Arc::new(crate::runtime::ThreadRuntime::new()) as _), 1);
    let ((release, released), (done, order)) = (channel::<()>(), channel());
    pool.run("", Box::new(move || released.recv().expect("a planned panic")));
    for (number, done) in std::iter::repeat_n(done, 3).enumerate() {
        pool.run("", Box::new(move || done.send(number).unwrap()));
    }
    assert_eq!(lock(&pool.state).waiting.len(), 3);
    drop(release);
    assert_eq!(order.iter().collect::<Vec<_>>(), [0, 1, 2]);
}
