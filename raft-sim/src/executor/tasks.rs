//! The tasks of a run, and the queue of tasks that are ready.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use futures::future::BoxFuture;

use super::ProcessId;
use crate::random::Random;
use crate::sync::lock;

/// The id of a task. Ids are never reused.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskId {
    /// Grows with each new task.
    number: u64,
    /// The position in `Tasks::slots`, which a later task can reuse.
    slot: usize,
}

/// All tasks that have not ended.
#[derive(Default)]
pub(super) struct Tasks {
    slots: Vec<Option<Task>>,
    free_slots: Vec<usize>,
    last: u64,
    /// The names of the tasks. Tasks with the same name share one string, because there are many
    /// tasks and few different names.
    names: BTreeMap<String, Arc<str>>,
}

struct Task {
    id: TaskId,
    process: ProcessId,
    name: Arc<str>,
    /// The task itself. `None` while it is polled.
    future: Option<BoxFuture<'static, ()>>,
    waker: Arc<TaskWaker>,
}

/// The tasks that were woken since they were last polled.
#[derive(Default)]
pub(super) struct Ready {
    ids: Mutex<Vec<TaskId>>,
}

struct TaskWaker {
    id: TaskId,
    ready: Arc<Ready>,
    is_queued: AtomicBool,
}

impl Tasks {
    pub(super) fn add(
        &mut self,
        process: ProcessId,
        name: &str,
        future: BoxFuture<'static, ()>,
        ready: &Arc<Ready>,
    ) -> TaskId {
        self.last += 1;
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let id = TaskId { number: self.last, slot };
        let is_queued = AtomicBool::new(true);
        let waker = Arc::new(TaskWaker { id, ready: Arc::clone(ready), is_queued });
        let name = self.name(name);
        self.slots[slot] = Some(Task { id, process, name, future: Some(future), waker });
        id
    }

    pub(super) fn name(&mut self, name: &str) -> Arc<str> {
        if let Some(known) = self.names.get(name) {
            return Arc::clone(known);
        }
        let new: Arc<str> = Arc::from(name);
        self.names.insert(name.to_owned(), Arc::clone(&new));
        new
    }

    fn find(&mut self, id: TaskId) -> Option<&mut Task> {
        match &mut self.slots[id.slot] {
            Some(task) if task.id.number == id.number => Some(task),
            Some(_) | None => None,
        }
    }

    pub(super) fn process(&mut self, id: TaskId) -> Option<ProcessId> {
        self.find(id).map(|task| task.process)
    }

    /// Takes a task out to poll it.
    pub(super) fn take(&mut self, id: TaskId) -> Option<(BoxFuture<'static, ()>, Arc<str>, Waker)> {
        let task = self.find(id)?;
        task.waker.is_queued.store(false, Ordering::Relaxed);
        let future = task.future.take()?;
        Some((future, Arc::clone(&task.name), Waker::from(Arc::clone(&task.waker))))
    }

    /// Puts a task back after a poll. Returns the task if it was removed in the meantime.
    pub(super) fn put_back(
        &mut self,
        id: TaskId,
        future: BoxFuture<'static, ()>,
    ) -> Option<BoxFuture<'static, ()>> {
        match self.find(id) {
            Some(task) => {
                task.future = Some(future);
                None
            }
            None => Some(future),
        }
    }

    /// Removes a task, and returns it unless it is being polled.
    pub(super) fn remove(&mut self, id: TaskId) -> Option<BoxFuture<'static, ()>> {
        self.find(id)?;
        self.free_slots.push(id.slot);
        self.slots[id.slot].take()?.future
    }

    /// Removes all tasks of a process and returns them, the oldest first.
    pub(super) fn remove_all(&mut self, process: ProcessId) -> Vec<BoxFuture<'static, ()>> {
        let tasks = self.slots.iter().flatten().filter(|task| task.process == process);
        let mut ids: Vec<TaskId> = tasks.map(|task| task.id).collect();
        ids.sort_unstable();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }
}

impl Ready {
    pub(super) fn push(&self, id: TaskId) {
        lock(&self.ids).push(id);
    }

    /// Takes a random task out of the queue.
    pub(super) fn take(&self, random: &mut Random) -> Option<TaskId> {
        let mut ids = lock(&self.ids);
        match ids.len() {
            0 => None,
            1 => ids.pop(),
            len => Some(ids.swap_remove(random.index(len))),
        }
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            self.ready.push(self.id);
        }
    }
}
