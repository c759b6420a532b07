//! Tests in the simulator. The coordinator nodes and the workers run their real code, but the
//! network, the disks and the time are simulated. Only the executor, which runs the tasks, is a
//! substitute: it processes numbers in memory instead of files.

mod faults;
mod harness;
mod work;
