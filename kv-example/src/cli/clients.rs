//! The commands that read and write keys.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use bytes::Bytes;
use raft_rsm::{Client, ClientError};
use raft_service::stdio::tell;
use raft_service::{ClientArgs, Failure};
use ring::digest::{self, Digest};
use serde_json::{Value, json};

use super::{DeleteArgs, ExportArgs, GetArgs, ImportArgs, PutArgs, ScanArgs};
use crate::clerk::{Clerk, DeleteError, PutError};
use crate::limits::VALUE_BYTES_POSSIBLE;
use crate::output::{self, print, print_line, progress_bar, stdout_outcome};
use crate::store::{LeaseId, Store, Version, Versioned};
use crate::text::{self, ExportError, Import, ImportError, Imported, Statistics};

/// The number of keys in one page of a scan.
const PAGE_KEYS: u32 = 1000;

/// The maximum size of a value on stdin, in bytes. A longer value does not fit into a request. A shorter one is
/// sent, because only the node knows its own limit.
const STDIN_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The time limit for closing a session. A session that is not closed expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn clerk(args: &ClientArgs) -> Result<Clerk, Failure> {
    client(args).map(Clerk::new)
}

/// Returns a clerk for a write that would otherwise take effect twice if it is sent again. [`close`] it.
pub(super) fn clerk_in_session(args: &ClientArgs) -> Result<Clerk, Failure> {
    client(args).map(Clerk::in_session)
}

fn client(args: &ClientArgs) -> Result<Client<Store>, Failure> {
    let client = args.connect()?;
    // A script gets the same cause in the error, after --timeout.
    if io::stderr().is_terminal() {
        raft_service::report_waits(&client);
    }
    Ok(client)
}

/// Prints the result of a command: `object` with `--json`, and otherwise `text`.
pub(super) fn print_result(json: bool, object: &Value, text: impl Display) -> Result<(), Failure> {
    print_line(&if json { object.to_string() } else { text.to_string() })
}

/// Returns the bytes of `argument`, or reads the value from stdin if the argument is missing. An empty stdin
/// is an error, because a script with an unset variable would otherwise write an empty value.
fn argument_or_stdin(argument: Option<OsString>) -> Result<Vec<u8>, Failure> {
    if let Some(argument) = argument {
        return Ok(argument.into_encoded_bytes());
    }
    if io::stdin().is_terminal() {
        tell("Type the value, and end it with Ctrl-D.");
    }
    let mut bytes = Vec::new();
    let problem = match io::stdin().take(STDIN_BYTES_MAX + 1).read_to_end(&mut bytes) {
        Ok(0) => "the value is missing; give it as an argument or on stdin".to_owned(),
        Ok(read) if read as u64 <= STDIN_BYTES_MAX => return Ok(bytes),
        Ok(_) => format!(
            "the value on stdin has more than {STDIN_BYTES_MAX} bytes, and no node accepts more than {VALUE_BYTES_POSSIBLE}; nothing was written"
        ),
        Err(error) => format!("cannot read the value from stdin: {error}"),
    };
    Err(Failure::environment(problem))
}

pub(super) async fn put(args: PutArgs) -> Result<(), Failure> {
    let PutArgs { cluster, key, value, version, lease, json } = args;
    let clerk = clerk(&cluster)?;
    let value = Bytes::from(argument_or_stdin(value)?);
    let expected = match version {
        Some(version) => Version(version),
        None => {
            let current = clerk.get(&key).await.map_err(|error| client_failure(&key, error))?;
            current.map_or(Version::ABSENT, |current| current.version)
        }
    };
    let put = match lease {
        Some(lease) => clerk.put_tied(&key, value, expected, LeaseId(lease)).await,
        None => clerk.put(&key, value, expected).await.map(Some),
    };
    match put {
        Ok(Some(new)) => print_result(json, &json!({ "key": key, "version": new.0 }), new),
        Err(error) => Err(put_failure(&key, version.is_some(), expected, error)),
        Ok(None) => Err(Failure::refused(format!(
            "there is no lease {}, it has ended, or it has too many keys; nothing was written",
            lease.unwrap_or_default()
        ))),
    }
}

fn put_failure(key: &str, version_given: bool, expected: Version, error: PutError) -> Failure {
    let name = output::quoted(key);
    match error {
        PutError::Client(error) => client_failure(key, error),
        PutError::VersionMismatch { current } if version_given => Failure::refused(format!(
            "key {name} has version {current}, not {expected}; nothing was written"
        )),
        PutError::VersionMismatch { current } => Failure::refused(format!(
            "another client wrote key {name} at the same time: it had version {expected} when it was read, and has version {current} now; nothing was written"
        )),
        PutError::NoKey if version_given => Failure::refused(format!(
            "there is no key {name}, so its version is not {expected}; nothing was written; use --version 0 to create the key"
        )),
        PutError::NoKey => Failure::refused(format!(
            "another client deleted key {name} at the same time: it had version {expected} when it was read; nothing was written"
        )),
        PutError::Maybe => Failure::refused(format!(
            "key {name} no longer has version {expected}, perhaps because an earlier attempt of this request succeeded: the value may have been written; read the key to find out"
        )),
    }
}

pub(super) async fn get(args: GetArgs) -> Result<(), Failure> {
    let GetArgs { cluster, key, consistency, raw, json } = args;
    let found = clerk(&cluster)?
        .get_with(&key, consistency.into())
        .await
        .map_err(|error| client_failure(&key, error))?;
    let Some(versioned) = found else {
        return Err(no_key(&key));
    };
    if json {
        return print_line(&output::entry_json(&key, &versioned).to_string());
    }
    if raw {
        return print(&versioned.value);
    }
    let mut line = versioned.value.to_vec();
    line.push(b'\n');
    print(&line)
}

pub(super) async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let DeleteArgs { cluster, key, version, json } = args;
    let clerk = match version {
        Some(_) => clerk(&cluster)?,
        None => clerk_in_session(&cluster)?,
    };
    let deleted = delete_with(&clerk, &key, version).await;
    close(&clerk).await;
    let version = deleted?;
    print_result(json, &json!({ "key": key, "version": version.0 }), version)
}

/// Closes the session of a clerk, if it has one. A session that is not closed in time expires by
/// itself.
pub(super) async fn close(clerk: &Clerk) {
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, clerk.close()).await;
}

async fn delete_with(clerk: &Clerk, key: &str, version: Option<u64>) -> Result<Version, Failure> {
    match clerk.delete(key, version.map(Version)).await {
        Ok(version) => Ok(version),
        Err(DeleteError::NoKey) => Err(no_key(key)),
        Err(DeleteError::VersionMismatch { current }) => Err(Failure::refused(format!(
            "key {} has version {current}; nothing was deleted",
            output::quoted(key)
        ))),
        Err(DeleteError::Maybe) => Err(Failure::refused(format!(
            "key {} does not exist or has another version, perhaps because an earlier attempt of this request succeeded: the key may have been deleted; read it to find out",
            output::quoted(key)
        ))),
        Err(DeleteError::Client(error)) => Err(client_failure(key, error)),
    }
}

pub(super) async fn scan(args: ScanArgs) -> Result<(), Failure> {
    let ScanArgs { cluster, prefix, limit, consistency, json } = args;
    let clerk = clerk(&cluster)?;
    let mut left = limit.unwrap_or(u64::MAX);
    let mut after: Option<String> = None;
    let mut stdout = BufWriter::new(io::stdout());
    while left > 0 {
        let count = u32::try_from(left).map_or(PAGE_KEYS, |left| left.min(PAGE_KEYS));
        let page = clerk
            .scan_with(&prefix, after.as_deref(), count, consistency.into())
            .await
            .map_err(|error| Failure::environment(format!("cannot scan: {error}")))?;
        for (key, versioned) in &page.entries {
            let written = stdout.write_all(scan_line(key, versioned, json).as_bytes());
            if let Err(error) = written {
                return stdout_outcome(error);
            }
        }
        left = left.saturating_sub(page.entries.len() as u64);
        match page.entries.into_iter().next_back() {
            Some((key, _)) if page.more => after = Some(key),
            Some(_) | None => break,
        }
    }
    stdout.flush().or_else(stdout_outcome)
}

fn scan_line(key: &str, versioned: &Versioned, json: bool) -> String {
    if json {
        return format!("{}\n", output::entry_json(key, versioned));
    }
    let key = output::escaped(key.as_bytes());
    format!("{key}\t{}\t{}\n", versioned.version, output::escaped(&versioned.value))
}

pub(super) async fn import(args: ImportArgs) -> Result<(), Failure> {
    let ImportArgs { cluster, file, window, json } = args;
    let clerk = clerk(&cluster)?;
    let in_file = |error: ImportError| import_failure(&file, error);
    let (text, statistics) = open_text(&file)?;

    let bar = progress_bar(statistics.lines);
    let progress = |lines| bar.set_position(lines);
    let begin = Instant::now();
    let import = Import { clerk: &clerk, statistics, window, progress: &progress };
    // Unlike `Import::run`, this can check the text first, because a file can be read again.
    let imported = async {
        let mut source = &text.get_ref().source;
        let inspection = import.inspect(BufReader::new(source)).await?;
        source.rewind().map_err(text::LinesError::Io)?;
        import.replace(text, inspection).await
    }
    .await;
    bar.finish_and_clear();
    let imported = imported.map_err(in_file)?;
    let Imported { written, present, deleted } = imported;
    let object = json!({ "lines": statistics.lines, "bytes": statistics.bytes, "written": written, "present": present, "deleted": deleted });
    print_result(json, &object, summary(&imported, &statistics, begin.elapsed()))
}

/// Reads a text once to compute its `Statistics`, and returns a reader for the import.
///
/// Only a regular file can be read twice. Any other input, such as a pipe, is therefore copied to a
/// temporary file. The copy is made during this pass and not before it, so that copying stops as soon as
/// the text exceeds a limit.
fn open_text(path: &Path) -> Result<(BufReader<Hashed<File>>, Statistics), Failure> {
    let cannot =
        |error: io::Error| Failure::environment(format!("cannot read {}: {error}", path.display()));
    let statistics = |text: &mut dyn Read| {
        let mut text = Hashed::new(text, None);
        text::statistics(&mut BufReader::new(&mut text))
            .map(|statistics| (statistics, text.hash.finish()))
            .map_err(|error| import_failure(path, error.into()))
    };
    let copy_and_survey = |source: &mut dyn Read| {
        let copy = tempfile::tempfile().map_err(|error| cannot(in_temporary_file(&error)))?;
        statistics(&mut Tee { source, copy: &copy }).map(|statistics| (statistics, copy))
    };
    let ((statistics, hash), mut file) = if path.as_os_str() == "-" {
        copy_and_survey(&mut io::stdin())?
    } else {
        let mut file = File::open(path).map_err(cannot)?;
        match file.metadata().map_err(cannot)?.is_file() {
            true => (statistics(&mut file)?, file),
            false => copy_and_survey(&mut file)?,
        }
    };
    file.rewind().map_err(cannot)?;
    Ok((BufReader::new(Hashed::new(file, Some(hash))), statistics))
}

/// A reader that hashes the bytes that it reads. If `expected` is set and the final hash differs, the read
/// at the end of the input fails.
struct Hashed<R> {
    source: R,
    hash: digest::Context,
    expected: Option<Digest>,
}

impl<R> Hashed<R> {
    fn new(source: R, expected: Option<Digest>) -> Hashed<R> {
        Hashed { source, hash: digest::Context::new(&digest::SHA256), expected }
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(out)?;
        self.hash.update(&out[..read]);
        let differs = |expected: Digest| expected.as_ref() != self.hash.clone().finish().as_ref();
        if read == 0 && !out.is_empty() && self.expected.is_some_and(differs) {
            return Err(io::Error::other("the text changed while it was read: import it again"));
        }
        Ok(read)
    }
}

/// A reader that also writes all bytes to a temporary file.
struct Tee<'a> {
    source: &'a mut dyn Read,
    copy: &'a File,
}

impl Read for Tee<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(out)?;
        self.copy.write_all(&out[..read]).map_err(|error| in_temporary_file(&error))?;
        Ok(read)
    }
}

fn in_temporary_file(error: &io::Error) -> io::Error {
    io::Error::other(format!(
        "cannot keep a copy in {}: {error}; set TMPDIR to another directory, or import a file",
        std::env::temp_dir().display()
    ))
}

fn summary(imported: &Imported, statistics: &Statistics, elapsed: Duration) -> String {
    let Imported { written, present, deleted } = imported;
    let mut text = format!(
        "{} lines ({}) in {:.1} s: {written} written",
        statistics.lines,
        output::size(statistics.bytes),
        elapsed.as_secs_f64()
    );
    if *present > 0 {
        text.push_str(&format!(", {present} were there already"));
    }
    if *deleted > 0 {
        text.push_str(&format!(", {deleted} lines of an earlier, longer text deleted"));
    }
    text
}

fn import_failure(file: &Path, error: ImportError) -> Failure {
    let message = format!("{}: {error}", file.display());
    match error {
        ImportError::Foreign { .. } | ImportError::Contended { .. } | ImportError::OnlySpare(_) => {
            Failure::refused(message)
        }
        ImportError::Lines(_) | ImportError::Changed { .. } => Failure::environment(message),
        ImportError::Client { place, error } => {
            client_failure_at(&format!("{}: {place}", file.display()), error)
        }
    }
}

pub(super) async fn export(args: ExportArgs) -> Result<(), Failure> {
    let clerk = clerk(&args.cluster)?;
    let mut stdout = BufWriter::new(io::stdout());
    let exported = match args.json {
        true => export_json(&clerk, &mut stdout).await,
        false => text::export(&clerk, &mut stdout).await.map(drop),
    };
    match exported {
        Ok(()) => Ok(()),
        Err(ExportError::Io(error)) => stdout_outcome(error),
        Err(ExportError::Client(error)) => {
            Err(Failure::environment(format!("the export stopped: {error}")))
        }
        Err(
            error @ (ExportError::NoText
            | ExportError::Foreign
            | ExportError::Incomplete { .. }
            | ExportError::Missing { .. }
            | ExportError::Changed),
        ) => Err(Failure::refused(error)),
    }
}

async fn export_json(clerk: &Clerk, out: &mut (dyn Write + Send)) -> Result<(), ExportError> {
    out.write_all(br#"{"text_base64":""#)?;
    let mut text = EncoderWriter::new(out, &STANDARD);
    let lines = text::export(clerk, &mut text).await?;
    let out = text.finish()?;
    writeln!(out, r#"","lines":{lines}}}"#)?;
    Ok(out.flush()?)
}

fn no_key(key: &str) -> Failure {
    Failure::refused(format!("there is no key {}", output::quoted(key)))
}

fn client_failure(key: &str, error: ClientError) -> Failure {
    client_failure_at(&format!("key {}", output::quoted(key)), error)
}

pub(super) fn client_failure_at(place: &str, error: ClientError) -> Failure {
    let message = format!("{place}: {error}");
    if matches!(error, ClientError::NotAdmitted { .. } | ClientError::TooLarge { .. }) {
        return Failure::refused(message);
    }
    Failure::environment(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_pass_fails_if_the_file_has_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (second, is_same) in [("a\nb\n", true), ("a\nc\n", false), ("a\nb", false)] {
            std::fs::write(&file, "a\nb\n").unwrap();
            let Ok((text, _)) = open_text(file.path()) else { panic!("the first pass failed") };
            std::fs::write(&file, second).unwrap();
            assert_eq!(text::Lines::new(text).all(|line| line.is_ok()), is_same, "{second:?}");
        }
    }
}
