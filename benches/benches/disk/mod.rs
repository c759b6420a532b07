//! The settings of the benchmarks that use the disk.

use std::time::Duration;

use criterion::Criterion;

/// With criterion's default of eight seconds, one case would write gigabytes to a fast disk. The
/// command line overrides these settings.
pub(crate) fn short_runs() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(30))
        .measurement_time(Duration::from_millis(200))
}
