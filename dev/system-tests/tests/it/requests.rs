//! No request and no planned change stops a service, or alters its data.

mod departures;
mod impaired;
mod library_version;
mod panics;
mod repetitions;
mod second_founding;
mod second_wipe;
mod stops;
mod types;
mod values;
