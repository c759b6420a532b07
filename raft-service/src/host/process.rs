//! The command `host`, which runs a host of many groups. It reuses the options and the process setup of the
//! command `node`.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, value_parser};
use raft_dashboard::hosts::{counted, own_status};
use raft_rsm::host::{Host, HostOptions, HostStatus};
use raft_rsm::{ClusterId, ServeError, with_causes};
use serde_json::json;

use crate::NodeArgs;
use crate::command_line::named;
use crate::failure::Failure;
use crate::http::{Server, Serving};
use crate::node::process::NodeProcess;
use crate::node::settings::{NodeSettings, SNAPSHOT_LOG_BYTES};
use crate::node::systemd::notify;
use crate::stdio::say;

/// The node options that a host refuses, each with the reason. The command `host` marks them as hidden, and
/// hidden options are never taken from the environment or the configuration file. So a host refuses them only
/// if they are on its command line.
const ONLY_FOR_NODES: [(&[&str], &str); 5] = [
    (&["auto", "init", "join", "rejoin"], "each start has the same command"),
    (&["advertise"], "the others reach a host at its address in --cluster"),
    (&["witness"], "each of its replicas has a state"),
    (&["priority"], "hosts share the leaders evenly"),
    (&["idempotency_key_age", "idempotency_keys_max"], "a host takes no commands over HTTP"),
];

/// How long HTTP requests wait for the start of the host, before they get the answer that it is starting.
const STARTS_WITHIN: Duration = Duration::from_secs(2);

const HELP: &str = "\
Example, for the first start and for all later ones:
  export RAFT_CLUSTER=1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101
  export RAFT_CLUSTER_ID=6f1c02d49be37a55
  export RAFT_TLS=cluster.key    # from `{program} key cluster.key`, the same on all hosts
  {program} host --id 1 --data /var/lib/db --http 0.0.0.0:8101

A host with an empty directory has no groups: see `{program} group --help`. To add a host, start it with a --cluster that \
lists it too. The options for timing and snapshots apply to each group.

The line `ready: ...` on stdout means that the host listens. It first waits for a while until its replicas have started. \
The host logs to stderr, and RUST_LOG sets the log level. SIGTERM and SIGINT stop it after it has transferred its \
leaderships. If its disk fails, it exits with code 2. Under systemd, use Type=notify. See docs/operating-hosts.md.";

pub(crate) fn command() -> Command {
    let for_host = |arg: Arg| {
        let id = arg.get_id().as_str();
        let is_hidden = ONLY_FOR_NODES.iter().any(|(ids, _)| ids.contains(&id));
        let of_node = arg.get_help().map(|help| help.to_string().replace("node", "host"));
        let help = match id {
            "id" => {
                "The id of this host in --cluster [default: the host with the address of --listen or the name of this machine]"
            }
            "cluster_id" => {
                "Required: 16 random hexadecimal digits, the same on all hosts. Hosts with different ids refuse each other"
            }
            "data" => "The directory for the data of all groups. It must exist",
            _ => of_node.as_deref().unwrap_or_default(),
        };
        arg.help(help.to_owned()).hide(is_hidden)
    };
    let groups_max = (Arg::new("groups_max").long("groups-max").value_name("N"))
        .value_parser(value_parser!(usize))
        .help("Refuse further groups when this host has this many [default: 250000]");
    NodeArgs::augment_args(Command::new("host"))
        .mut_args(for_host)
        .arg(groups_max)
        .about("Run a host of many groups until a signal stops it")
        .long_about(None)
        .after_help(named(HELP))
}

/// `program` is the name and the version of the program.
pub(crate) async fn run(
    matches: ArgMatches,
    configure: impl FnOnce(HostOptions) -> HostOptions,
    program: Option<(String, String)>,
) -> Result<(), Failure> {
    refuse_options_of_nodes(&matches)?;
    let args = NodeArgs::from_arg_matches(&matches).map_err(Failure::environment)?;
    let settings = args.clone().settings(|_| ())?;
    let mut options = configure(options(&settings)?);
    if let Some(timeout) = args.election_timeout_ms {
        options = options.election_timeout(timeout);
    }
    options = options.options(move |_, it| args.override_options(it));
    if let Some(groups_max) = matches.get_one("groups_max") {
        options = options.groups_max(*groups_max);
    }
    let Some(process) = NodeProcess::prepare(settings).await? else { return Ok(()) };
    let http = process.http_address();
    let NodeProcess { settings, mut signals, server } = process;
    let started = start(options, server, matches.get_flag("tls_accept_plain"), program);
    let (host, serving) = tokio::select! {
        started = started => started.map_err(|error| Failure::environment(with_causes(&error)))?,
        _ = signals.next() => return Ok(()),
    };
    let status = own_status(&host).await;
    say_ready(&settings, &status, http);
    tokio::select! {
        _ = host.stopped() => {}
        signal = signals.next() => tracing::info!(signal, "stopping"),
    }
    notify("STOPPING=1");
    host.shutdown().await;
    if let Some(serving) = serving {
        serving.stop().await;
    }
    let Some(failure) = own_status(&host).await.failure else {
        tracing::info!("stopped");
        return Ok(());
    };
    let id = settings.id;
    let data = settings.data.display();
    Err(Failure::environment(format!(
        "host {id} with data directory {data} has stopped: {failure}"
    )))
}

/// Starts the host and its HTTP server. If the host takes long, the server begins first. Otherwise a supervisor
/// would get no answer from `/healthz`, and would keep restarting a host that waits for room on its disk.
async fn start(
    options: HostOptions,
    server: Option<Server>,
    accepts_plain: bool,
    program: Option<(String, String)>,
) -> Result<(Host, Option<Serving>), ServeError> {
    let mut starting = pin!(options.serve());
    let Some(server) = server else { return Ok((starting.await?, None)) };
    let host = tokio::time::timeout(STARTS_WITHIN, &mut starting).await.ok().transpose()?;
    let (serving, served) = server.serve_host(host.as_ref(), accepts_plain, program);
    let host = match host {
        Some(host) => host,
        None => starting.await.inspect(|host| served.attach(host))?,
    };
    Ok((host, Some(serving)))
}

fn refuse_options_of_nodes(matches: &ArgMatches) -> Result<(), Failure> {
    let is_given =
        |id: &&&str| matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
    for (ids, reason) in ONLY_FOR_NODES {
        if let Some(id) = ids.iter().find(is_given) {
            let option = id.replace('_', "-");
            let text = format!("a host does not take --{option}, because {reason}; leave it out");
            return Err(Failure::environment(text));
        }
    }
    Ok(())
}

fn options(settings: &NodeSettings) -> Result<HostOptions, Failure> {
    let NodeSettings { id, cluster, listen, data, start, tls, connections_max, .. } = settings;
    let cluster_id = start.cluster_id.ok_or_else(|| {
        Failure::environment(format!(
            "--cluster-id is missing; use the id of the other hosts, or for a new cluster a random one, such as {}",
            ClusterId(RandomState::new().hash_one(0))
        ))
    })?;
    if cluster.address(*id).is_none() {
        let text = format!("host {id} is not in --cluster {cluster}; add it as {id}=HOST:PORT");
        return Err(Failure::environment(text));
    }
    if matches!(data.try_exists(), Ok(false)) {
        let text =
            format!("the directory {} does not exist; check --data, or create it", data.display());
        return Err(Failure::environment(text));
    }
    let verifies = start.verify_start;
    // The host has its own threads, so that HTTP requests do not delay its beats.
    let options = HostOptions::new(cluster_id, cluster, *id, data)
        .tls(tls.clone())
        .options(|_, options| options.snapshot_log_bytes = SNAPSHOT_LOG_BYTES)
        .options(move |_, options| options.verify_start = verifies)
        .limits(|limits| {
            limits.connections_max = *connections_max;
            limits.handshakes_max = limits.handshakes_max.max(connections_max / 8);
        });
    let options = if settings.is_insecure { options.insecure() } else { options };
    let options = match crate::streams::current() {
        // After `use_streams`, run on the current tokio runtime instead, because the application's streams
        // depend on that runtime.
        Some(streams) => options.streams(streams).tokio(tokio::runtime::Handle::current()),
        None => options,
    };
    Ok(listen.iter().fold(options, HostOptions::listen))
}

fn say_ready(settings: &NodeSettings, status: &HostStatus, http: Option<SocketAddr>) {
    let id = status.id;
    let address = settings.listen.as_ref().unwrap_or(&status.address);
    let replicas = counted(status.replicas, "replica");
    let mut line = format!("ready: host {id} has {replicas}, listens on {address}");
    if let Some(http) = http {
        let protocol = if settings.tls.is_some() { "HTTPS" } else { "HTTP" };
        line.push_str(&format!(", serves {protocol} on {http}"));
    }
    if settings.prints_json {
        line =
            json!({ "ready": true, "id": id, "address": address, "http": http, "message": line })
                .to_string();
    }
    say(&line);
    notify("READY=1");
}
