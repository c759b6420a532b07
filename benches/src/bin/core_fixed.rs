//! `core_fixed BATCH ENTRIES [NODES]`: commits `ENTRIES` entries of 256 bytes, `BATCH` at a time. The work is
//! always the same, so that a tool can count its instructions.

use std::process::ExitCode;

use benches::{CoreCluster, commands};

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("core_fixed: {error}");
            ExitCode::from(2)
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (batch, entries, nodes) = match &arguments[..] {
        [batch, entries] => (batch, entries, 3),
        [batch, entries, nodes] => (batch, entries, nodes.parse::<u8>()?),
        _ => return Err("usage: core_fixed BATCH ENTRIES [NODES]".into()),
    };
    let (batch, entries): (usize, u64) = (batch.parse()?, entries.parse()?);
    if batch == 0 {
        return Err("BATCH must be greater than 0".into());
    }
    let mut cluster = CoreCluster::of(nodes.into())?;
    let mut commands = commands(usize::MAX, 256);
    let mut done = 0;
    while done < entries {
        cluster.commit(commands.by_ref().take(batch))?;
        done += batch as u64;
    }
    let counters = cluster.counters();
    let agree = counters.iter().all(|counter| counter.commands == done && *counter == counters[0]);
    if !agree {
        return Err(format!("the nodes disagree: {counters:?}").into());
    }
    println!("{done} entries in batches of {batch}");
    Ok(())
}
