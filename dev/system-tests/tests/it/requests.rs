//! No request and no planned change stops a service, or alters its data.

mod departures;
mod impaired;
mod library_version;
mod ordered;
mod panics;
mod repetitions;
mod second_founding;
mod second_wipe;
mod sessions;
mod stops;
mod types;
mod values;
