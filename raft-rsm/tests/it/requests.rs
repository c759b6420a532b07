//! No request and no planned change stops a service, or alters its data.

mod departures;
mod library_version;
mod panics;
mod site;
mod values;
