//! Finds out how many migrations a plain SQLite file has had.
//!
//! If the version is too high, the cluster skips a migration. If it is too low, a migration runs twice, which
//! can stop all nodes. So a file is refused if its version remains in doubt.

use std::collections::BTreeSet;

use rusqlite::Connection;

use crate::outline::Outline;
use crate::{SqlError, SqlMachine, migrations};

/// A version whose required objects the file has, and whose keys it has or does not need.
struct Fit {
    version: u32,
    /// The details of this version that the file lacks.
    lacked: Vec<String>,
    /// The numbers of required facts and of details that the file has beyond those of this version.
    further: (usize, usize),
}

impl Fit {
    fn distance(&self) -> (usize, usize, usize) {
        (self.further.0, self.lacked.len(), self.further.1)
    }
}

/// Returns the file's schema after the migrations that follow a version, or `None` if they fail on the file.
type Migrate<'a> = &'a dyn Fn(u32) -> Result<Option<Outline>, SqlError>;

/// Returns the version of the service whose schema the file has.
pub(crate) fn version_of<M: SqlMachine>(
    file: &Connection,
    migrate: Migrate<'_>,
) -> Result<u32, SqlError> {
    let can_migrate_from = |version| migrate(version).map(|it| it.is_some());
    let named: i64 = file.pragma_query_value(None, "user_version", |row| row.get(0))?;
    let own = Outline::of(file)?;
    let fits = fits::<M>(&own, named, migrate)?;
    let named = fits.iter().find(|fit| i64::from(fit.version) == named);
    let nearest = fits.iter().map(Fit::distance).min();
    let best = Vec::from_iter(fits.iter().filter(|fit| Some(fit.distance()) == nearest));
    let fit = match (named, &best[..]) {
        (Some(named), _) if Some(named.distance()) == nearest => named,
        (Some(named), _) if can_migrate_from(named.version)? => named,
        // An application may use `user_version` for something else. But a migration that fails from both versions
        // is no evidence for that.
        (Some(named), [best]) if !can_migrate_from(best.version)? => named,
        (Some(named), [best]) => {
            tracing::warn!(
                user_version = named.version,
                best.version,
                "the migrations after the file's `user_version` fail on it, so its schema decides the version"
            );
            best
        }
        (None, [best]) => best,
        (_, several) => {
            let versions = Vec::from_iter(several.iter().map(|fit| fit.version));
            return Err(SqlError::new(format!(
                "its schema fits the versions {versions:?}; set `PRAGMA user_version` to the number of migrations that it has had"
            )));
        }
    };
    check_constraints::<M>(&own, fit.version, migrate)?;
    for detail in &fit.lacked {
        tracing::warn!(fit.version, "the file keeps its own SQL in place of the {detail}");
    }
    Ok(fit.version)
}

/// Fails if the file lacks a constraint of its version, unless a later migration rebuilds or drops that table.
fn check_constraints<M: SqlMachine>(
    own: &Outline,
    version: u32,
    migrate: Migrate<'_>,
) -> Result<(), SqlError> {
    let mut lacked = None;
    let mut latest = None;
    migrations::try_all::<M>(|reached, empty| {
        let wanted = Outline::of(empty)?;
        if reached == version {
            lacked = own.lacked_constraint(&wanted);
        }
        latest = Some(wanted);
        Ok(())
    })?;
    if lacked.is_some()
        && let Some((migrated, latest)) = migrate(version)?.zip(latest)
    {
        lacked = migrated.lacked_constraint(&latest);
    }
    lacked.map_or(Ok(()), |constraint| {
        Err(SqlError::new(format!(
            "it has the tables of version {version}, but lacks the {constraint}; create that table as the \
             migrations do, and copy its rows"
        )))
    })
}

/// Returns the versions that fit. Fails if there is none. `named` is the file's `user_version`.
fn fits<M: SqlMachine>(
    own: &Outline,
    named: i64,
    migrate: Migrate<'_>,
) -> Result<Vec<Fit>, SqlError> {
    let mut fits = Vec::new();
    let mut without_keys = Vec::new();
    // The named version and its missing keys, if the file lacks nothing else of it.
    let mut claimed = None;
    let mut latest_keys = BTreeSet::new();
    // The version that lacks the fewest required facts, and those facts.
    let mut nearest: Option<(u32, Vec<String>)> = None;
    migrations::try_all::<M>(|version, empty| {
        let wanted = Outline::of(empty)?;
        let missing = Vec::from_iter(wanted.required.difference(&own.required).cloned());
        if missing.iter().all(|fact| wanted.keys.contains(fact)) {
            let lacked = Vec::from_iter(wanted.details.difference(&own.details).cloned());
            let required = own.required.difference(&wanted.required).count();
            let details = own.details.difference(&wanted.details).count();
            if i64::from(version) == named && !missing.is_empty() {
                claimed = Some((version, missing.clone()));
            }
            let list = if missing.is_empty() { &mut fits } else { &mut without_keys };
            list.push(Fit { version, lacked, further: (required, details) });
        }
        if nearest.as_ref().is_none_or(|(_, other)| missing.len() <= other.len()) {
            nearest = Some((version, missing));
        }
        latest_keys = wanted.keys;
        Ok(())
    })?;
    // The file says that it has had these migrations, so an earlier version would run one of them twice.
    if let Some((version, _)) = &claimed {
        fits.retain(|fit| fit.version > *version);
        without_keys.retain(|fit| fit.version == *version);
    }
    // A missing key does no harm if a later migration rebuilds or drops its table.
    if fits.is_empty() {
        for fit in without_keys {
            if migrate(fit.version)?.is_some_and(|it| it.keys.is_superset(&latest_keys)) {
                fits.push(fit);
            }
        }
    }
    match claimed.or(nearest).filter(|_| fits.is_empty()) {
        None => Ok(fits),
        Some((version, missing)) => Err(SqlError::new(format!(
            "it has the schema of no version of this service; for version {version}, it lacks the {}",
            missing.first().map_or("", String::as_str)
        ))),
    }
}
