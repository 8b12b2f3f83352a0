//! Manifests: TOML files that describe a program and its service.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::text::typographic_quote;
use mutirao_wire::time::{parse_duration, split_unit};
use mutirao_wire::{MAX_DESCRIPTION, MAX_METHODS, MAX_VERSION, ServiceName, ServiceOffer, quote};
use ring::digest;
use toml::{Table, Value};

use crate::cache::MAX_CACHE_TIME;
use crate::child_command;

/// The default size limit for a line of a program's output. It allows for the longest `RESULT` that the protocol can
/// carry, plus the answer's other fields.
const DEFAULT_OUTPUT_LIMIT: usize = 64 * 1024;

/// Describes the keys of a manifest.
pub fn manifest_help() -> &'static str {
    "\
name         name of the service: 1 to 64 letters, digits, _ and -
command      the program and its arguments: a list of strings. If the program contains a /, its path is relative to the
             manifest; otherwise it is searched in PATH
methods      the methods of the service: a list of 1 to 64 names
version      shown in lists of services: a text of at most 32 characters. Default: none
description  the same, of at most 200 characters. Default: none
idempotent   the methods that are safe to repeat. Default: none
concurrency  maximum number of simultaneous requests, 1 to 1024. Default 1
timeout      time limit for one request, such as \"10s\" or \"500ms\". Default: only the limit of the request
memory       memory limit for each process, such as \"256MiB\" (address space; Linux only). Default: no limit
output       longest line of output, \"1KiB\" to \"1MiB\". Default 64KiB
health       method for health checks, or \"none\". Default: none
interval     time between health checks, 100ms to 1h. Default 10s
dir          working directory, relative to the manifest. Default: the directory of the manifest
[cache]      for each method, how long results of calls are reused, 1ms to 24h, such as count = \"30s\". Default: none
[env]        additional environment variables: strings

The program reads each request as a line, {\"ID\":\"7\",\"METHOD\":\"run\",\"PARAMS\":...}, and answers with a line,
{\"ID\":\"7\",\"RESULT\":...} or {\"ID\":\"7\",\"ERROR\":\"why\",\"RETRY\":false}, in UTF-8. An invalid answer fails its request
with a quote. All other output is shown to clients that watch the job"
}

/// A parsed manifest.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ProgramManifest {
    /// Path of the manifest.
    pub(super) file: PathBuf,
    /// The offered service.
    pub(super) offer: ServiceOffer,
    /// The program and its arguments.
    pub(super) command: Vec<String>,
    /// Maximum number of simultaneous requests.
    pub(super) concurrency: usize,
    /// Time limit for one request.
    pub(super) timeout: Option<Duration>,
    /// Memory limit, in bytes.
    pub(super) memory: Option<u64>,
    /// Longest line of output, in bytes.
    pub(super) output: usize,
    /// Method for health checks.
    pub(super) health: Option<ServiceName>,
    /// Time between health checks.
    pub(super) interval: Duration,
    /// Working directory.
    pub(super) dir: PathBuf,
    /// The cache TTL of each method.
    pub(super) cache: BTreeMap<ServiceName, Duration>,
    /// Additional environment variables.
    pub(super) env: BTreeMap<String, String>,
}

impl ProgramManifest {
    /// Parses a manifest. The error names the file, the key and what was expected.
    pub(super) fn read(file: &Path, text: &str) -> Result<ProgramManifest, String> {
        ProgramManifest::parse(file, text).map_err(|error| format!("{}: {error}", file.display()))
    }

    fn parse(file: &Path, text: &str) -> Result<ProgramManifest, String> {
        let mut keys = ManifestKeys(text.parse::<Table>().map_err(|error| {
            let line = error.span().map_or(1, |span| 1 + text[..span.start.min(text.len())].matches('\n').count());
            let cause = error.span().and_then(|span| typographic_quote(text, span.start));
            format!("line {line} is not valid TOML: {}", cause.as_deref().unwrap_or(error.message()))
        })?);
        let base = file.parent().unwrap_or(Path::new("."));
        let is_name = "a name of 1 to 64 letters, digits, _ and -";
        let name =
            keys.take("name", is_name, |value| ServiceName::new(value.as_str()?))?.ok_or(missing("name", is_name))?;
        let is_command = "a list of strings, starting with the program";
        let command = keys.take("command", is_command, texts)?.ok_or(missing("command", is_command))?;
        if command.first().is_none_or(String::is_empty) || command.iter().any(|word| word.contains('\0')) {
            return Err(format!("`command` is {command:?}; expected {is_command}"));
        }
        let is_methods = format!("a list of 1 to {MAX_METHODS} names");
        let methods = keys.take("methods", &is_methods, names)?.ok_or(missing("methods", &is_methods))?;
        if methods.is_empty() || methods.len() > MAX_METHODS {
            return Err(format!("`methods` has {} names; expected {is_methods}", methods.len()));
        }
        let idempotent = keys.take("idempotent", "a list of names", names)?.unwrap_or_default();
        if let Some(method) = idempotent.iter().find(|method| !methods.contains(method)) {
            return Err(format!("`idempotent` contains {method}; expected only names from `methods`"));
        }
        let mut words = |key, max| {
            let expected = format!("a text in quotes, of one line and at most {max} characters");
            keys.take(key, &expected, |value| {
                value.as_str().filter(|text| quote(text, max) == *text).map(str::to_owned)
            })
        };
        let version = words("version", MAX_VERSION)?.unwrap_or_default();
        let description = words("description", MAX_DESCRIPTION)?.unwrap_or_default();
        let concurrency = keys.take("concurrency", "1 to 1024", |value| number(value, 1, 1024))?.unwrap_or(1);
        let is_time = "a time from 1 ms to 365 days, such as \"10s\"";
        let ms = Duration::from_millis(1);
        let second = Duration::from_secs(1);
        let hour = Duration::from_secs(3600);
        let timeout = keys.take("timeout", is_time, |value| time(value, ms, mutirao_wire::MAX_JOB_TIME))?;
        let is_interval = "a time from 100 ms to 1 h, such as \"10s\"";
        let interval = keys.take("interval", is_interval, |value| time(value, 100 * ms, hour))?.unwrap_or(10 * second);
        let memory =
            keys.take("memory", "a size from 1 MiB, such as \"256MiB\"", |value| size(value, 1 << 20, 1 << 50))?;
        let output = keys.take("output", "a size from 1 KiB to 1 MiB", |value| size(value, 1 << 10, 1 << 20))?;
        let is_health = "a method, or \"none\"";
        let health = keys.take("health", is_health, |value| ServiceName::new(value.as_str()?))?;
        let health = health.filter(|method| method.as_str() != "none");
        let dir = keys.take("dir", "a directory", |value| Some(base.join(value.as_str()?)))?;
        let env = keys.take("env", "a table of strings", variables)?.unwrap_or_default();
        let is_cache = "a table of names from `methods`, each with a time from 1 ms to 24 h, such as \"30s\"";
        let cached = |(name, value): (&String, &Value)| {
            Some((ServiceName::new(name).filter(|name| methods.contains(name))?, time(value, ms, MAX_CACHE_TIME)?))
        };
        let cache =
            keys.take("cache", is_cache, |value| value.as_table()?.iter().map(cached).collect())?.unwrap_or_default();
        if let Some(key) = keys.0.keys().next() {
            let known = "name, command, methods, version, description, idempotent, concurrency, timeout, memory, \
                         output, health, interval, dir, cache, env";
            return Err(format!("unknown key `{key}`; expected {known}"));
        }
        let output = output.map_or(DEFAULT_OUTPUT_LIMIT, |bytes| bytes as usize);
        let dir = dir.unwrap_or_else(|| base.to_owned());
        let offer = ServiceOffer { name, methods, idempotent }.described(&version, &description);
        let file = file.to_owned();
        Ok(ProgramManifest {
            file,
            offer,
            command,
            concurrency,
            timeout,
            memory,
            output,
            health,
            interval,
            dir,
            cache,
            env,
        })
    }

    /// Builds the command that starts the program, with its working directory and environment.
    pub(super) fn command(&self) -> Command {
        let mut command = child_command(self.program());
        command.args(&self.command[1..]).current_dir(&self.dir);
        command.env("MUTIRAO_CONCURRENCY", self.concurrency.to_string()).envs(&self.env);
        crate::set_pwd(&mut command);
        command
    }

    /// Path of the program, resolved relative to the manifest. Names without a `/` are left to PATH.
    pub(super) fn program(&self) -> PathBuf {
        let program = self.command.first().expect("a manifest has a command");
        if !program.contains(['/', std::path::MAIN_SEPARATOR]) {
            return PathBuf::from(program);
        }
        let resolved = self.file.parent().unwrap_or(Path::new(".")).join(program);
        // Make the path absolute, because some systems would resolve a relative one against the working directory
        // `dir`.
        std::path::absolute(&resolved).unwrap_or(resolved)
    }

    /// A hash of the command, its environment and the contents of its files. Nodes share cached results only if their
    /// programs have the same version. Empty if nothing is cached.
    pub(super) fn version(&self) -> String {
        if self.cache.is_empty() {
            return String::new();
        }
        let mut hash = digest::Context::new(&digest::SHA256);
        let mut buffer = [0; 16 * 1024];
        let env =
            Vec::from_iter(self.env.iter().map(|(name, value)| format_stable("%: %", &[name, value]).0)).join(", ");
        let cache =
            Vec::from_iter(self.cache.iter().map(|(name, time)| format_stable("%: %", &[name, time]).0)).join(", ");
        hash.update(format!("({}, {{{env}}}, {{{cache}}})", format_stable("%", &[&self.command]).0).as_bytes());
        for mut file in self.files().flat_map(File::open) {
            while let Ok(read @ 1..) = file.read(&mut buffer) {
                hash.update(&buffer[..read]);
            }
        }
        BASE64_URL_SAFE_NO_PAD.encode(hash.finish())
    }

    /// The program's files that appear in its command, including arguments, which may be scripts.
    pub(super) fn files(&self) -> impl Iterator<Item = PathBuf> {
        let named = self.command.iter().skip(1).map(|word| self.dir.join(word));
        std::iter::once(self.program()).chain(named).filter(|path| path.is_file())
    }
}

/// The keys that have not been read yet.
struct ManifestKeys(Table);

impl ManifestKeys {
    /// Reads a key; `None` if it is missing. The error contains the value and what was expected.
    fn take<T>(&mut self, key: &str, expected: &str, read: impl Fn(&Value) -> Option<T>) -> Result<Option<T>, String> {
        let Some(value) = self.0.remove(key) else { return Ok(None) };
        read(&value).map(Some).ok_or_else(|| format!("`{key}` is {}; expected {expected}", value.to_string().trim()))
    }
}

fn missing(key: &str, expected: &str) -> String {
    format!("`{key}` is missing; expected {expected}")
}

fn texts(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(|value| value.as_str().map(str::to_owned)).collect()
}

fn names(value: &Value) -> Option<Vec<ServiceName>> {
    value.as_array()?.iter().map(|value| ServiceName::new(value.as_str()?)).collect()
}

fn variables(value: &Value) -> Option<BTreeMap<String, String>> {
    let is_name = |name: &str| !name.is_empty() && !name.contains(['=', '\0']);
    let pair = |(name, value): (&String, &Value)| {
        let value = value.as_str().filter(|value| is_name(name) && !value.contains('\0'))?;
        Some((name.clone(), value.to_owned()))
    };
    value.as_table()?.iter().map(pair).collect()
}

fn number(value: &Value, min: usize, max: usize) -> Option<usize> {
    usize::try_from(value.as_integer()?).ok().filter(|number| (min..=max).contains(number))
}

fn time(value: &Value, min: Duration, max: Duration) -> Option<Duration> {
    let time = match value {
        Value::Integer(seconds) => Duration::from_secs(u64::try_from(*seconds).ok()?),
        value => parse_duration(value.as_str()?)?,
    };
    Some(time).filter(|time| (min..=max).contains(time))
}

fn size(value: &Value, min: u64, max: u64) -> Option<u64> {
    let units = [("", 1), ("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];
    let bytes = match value {
        Value::Integer(bytes) => u64::try_from(*bytes).ok()?,
        value => {
            let (number, unit) = split_unit(value.as_str()?);
            let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
            number.parse::<u64>().ok()?.checked_mul(*factor)?
        }
    };
    Some(bytes).filter(|bytes| (min..=max).contains(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "name = \"n\"\ncommand = [\"./run\"]\nmethods = [\"a\", \"b\"]\n";

    fn read(text: &str) -> Result<ProgramManifest, String> {
        ProgramManifest::read(Path::new("/services/n.toml"), text)
    }

    #[test]
    fn a_minimal_manifest_has_the_documented_defaults() {
        let manifest = read(MINIMAL).unwrap();
        assert_eq!((manifest.concurrency, manifest.timeout, manifest.memory, manifest.output), (1, None, None, 65536));
        assert_eq!((manifest.health.as_ref(), manifest.interval), (None, Duration::from_secs(10)));
        assert_eq!(manifest.dir, Path::new("/services"));
        assert_eq!(manifest.command().get_program(), "/services/run");
        assert_eq!(read(&MINIMAL.replace("./run", "python3")).unwrap().command().get_program(), "python3");
    }

    #[test]
    fn every_key_is_parsed() {
        let rest = "idempotent = [\"a\"]\nconcurrency = 4\ntimeout = \"1500ms\"\nmemory = \"256 MiB\"\noutput = 2048\n\
                    health = \"b\"\ninterval = 5\ndir = \"work\"\n[env]\nA = \"b\"\n";
        let manifest = read(&format!("{MINIMAL}{rest}")).unwrap();
        assert_eq!(manifest.offer.idempotent, [ServiceName::new("a").unwrap()]);
        assert_eq!((manifest.concurrency, manifest.timeout), (4, Some(Duration::from_millis(1500))));
        assert_eq!((manifest.memory, manifest.output), (Some(256 << 20), 2048));
        assert_eq!((manifest.health, manifest.interval), (ServiceName::new("b"), Duration::from_secs(5)));
        assert_eq!((manifest.dir.as_path(), manifest.env["A"].as_str()), (Path::new("/services/work"), "b"));
        assert_eq!(read(&format!("{MINIMAL}health = \"none\"")).unwrap().health, None);
    }

    #[test]
    fn every_error_names_the_file_the_key_and_what_was_expected() {
        for (line, part) in [
            ("concurrency = 0", "`concurrency` is 0; expected 1 to 1024"),
            ("timeout = \"soon\"", "`timeout` is \"soon\"; expected a time from 1 ms to 365 days"),
            ("timeout = -1", "`timeout` is -1"),
            ("interval = \"1ms\"", "`interval` is \"1ms\"; expected a time from 100 ms"),
            ("memory = \"1KiB\"", "`memory` is \"1KiB\"; expected a size from 1 MiB"),
            ("memory = \"99999999999999999999GiB\"", "`memory` is"),
            ("output = \"2MiB\"", "`output` is \"2MiB\"; expected a size from 1 KiB to 1 MiB"),
            ("idempotent = [\"c\"]", "`idempotent` contains c; expected only names from `methods`"),
            ("health = 1", "`health` is 1; expected a method"),
            ("cache = { c = 1 }", "`cache` is { c = 1 }; expected a table of names from `methods`"),
            ("cache = { a = \"25h\" }", "each with a time from 1 ms to 24 h"),
            ("version = 1.5", "`version` is 1.5; expected a text in quotes"),
            ("description = \"a\\tb\"", "expected a text in quotes, of one line and at most 200 characters"),
            ("dir = 1", "`dir` is 1; expected a directory"),
            ("env = { A = 1 }", "`env` is { A = 1 }; expected a table of strings"),
            ("metods = []", "unknown key `metods`; expected name, command"),
            ("x = [", "line 4 is not valid TOML: "),
        ] {
            let error = read(&format!("{MINIMAL}{line}\n")).unwrap_err();
            assert!(error.starts_with("/services/n.toml: ") && error.contains(part), "{line}: {error}");
        }
        for (from, to, part) in [
            ("name = \"n\"\n", "", "`name` is missing; expected a name"),
            ("\"n\"", "\"a b\"", "`name` is \"a b\"; expected a name"),
            ("[\"./run\"]", "[]", "`command` is []; expected a list of strings"),
            ("[\"./run\"]", "\"./run\"", "`command` is \"./run\"; expected a list"),
            ("[\"a\", \"b\"]", "[]", "`methods` has 0 names; expected a list of 1 to 64"),
            ("[\"a\", \"b\"]", "[\"\"]", "`methods` is [\"\"]; expected"),
        ] {
            let error = read(&MINIMAL.replace(from, to)).unwrap_err();
            assert!(error.contains(part), "{to}: {error}");
        }
    }

    #[test]
    fn the_help_names_every_key() {
        let error = read(&format!("{MINIMAL}x = 1")).unwrap_err();
        let keys = error.split_once("expected ").unwrap().1;
        for key in keys.split(", ") {
            assert!(manifest_help().contains(key), "{key}");
        }
    }
}
