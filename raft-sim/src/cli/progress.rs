//! Shows on stderr how far a long run is: as a bar in a terminal, and otherwise as a line now and then.

use std::io::IsTerminal;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::show;

/// How often progress is printed when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of a range of seeds.
pub(super) struct SeedProgress {
    pub(super) bar: ProgressBar,
    total: u64,
    last_line_at: Mutex<Instant>,
}

impl SeedProgress {
    pub(super) fn new(total: u64) -> SeedProgress {
        SeedProgress { bar: bar(Some(total)), total, last_line_at: Mutex::new(Instant::now()) }
    }

    pub(super) fn update(&self, done: u64, violations: usize) {
        self.bar.set_message(format!("{violations} violations"));
        self.bar.set_position(done);
        let mut last_line_at = self.last_line_at.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::io::stderr().is_terminal() && last_line_at.elapsed() >= LINE_INTERVAL {
            *last_line_at = Instant::now();
            show::note(&format!("{done} of {} seeds, {violations} violations", self.total));
        }
    }
}

/// A progress bar, which is hidden if stderr is not a terminal.
pub(super) fn bar(total: Option<u64>) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
    }
    let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
    let template = match total {
        Some(_) => "{bar:30} {pos}/{len} seeds, {per_sec}, {eta} left, {msg}",
        None => "{spinner} {msg}",
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
