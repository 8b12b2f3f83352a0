//! The settings of a service, from the command line or from a file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mutirao_command::values::Span;
use mutirao_wire::fleet::{Declaration, Environment, MAX_COPIES, MAX_FLEET_NAME, MAX_SPEC_BYTES};
use mutirao_wire::{LEASE_TTL, ServiceName, literal, text};
use serde::Deserialize;

use crate::cli::path;

#[derive(Args, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Settings {
    /// Number of instances, 0 to 100 [default: 1]
    #[arg(long, value_name = "COUNT")]
    copies: Option<u32>,

    /// Health check on the port of each instance, such as http://:PORT/health, or none [default: none]
    #[arg(long, value_name = "URL")]
    health: Option<String>,

    /// File with environment variables, NAME=VALUE on each line. It is read here, and its values are never shown
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    env_file: Option<PathBuf>,

    #[arg(skip)]
    env: BTreeMap<String, String>,

    /// Working directory on the workers [default: that of each worker]
    #[arg(long, value_name = "DIR")]
    dir: Option<String>,

    /// How long an instance may take to pass its first health check [default: 30]
    #[arg(long, value_name = "SECONDS")]
    start_within: Option<Span>,

    /// How long a worker may be silent before its instances move. A worker that reaches no majority of the masters
    /// stops them after 70 % of this time [default: 20]
    #[arg(long, value_name = "SECONDS")]
    lease: Option<Span>,

    /// The program and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub(super) fn parse_name(text: &str) -> Result<ServiceName, String> {
    let name = ServiceName::new(text).filter(|_| text.len() <= MAX_FLEET_NAME);
    name.ok_or_else(|| format!("expected 1 to {MAX_FLEET_NAME} letters, digits, `_` and `-`"))
}

impl Settings {
    /// Checks the settings, and reads the file of variables, whose path is relative to `base`.
    pub(super) fn declaration(self, name: ServiceName, update: bool, base: &Path) -> Result<Declaration, String> {
        if self.command.is_empty() && !update {
            return Err(format!("the command is missing, as in `node run {name} -- ./server`"));
        }
        if let Some(copies) = self.copies.filter(|copies| *copies > MAX_COPIES) {
            return Err(format!("copies is {copies}; expected 0 to {MAX_COPIES}"));
        }
        let within = |option: &str, span: Option<Span>, least: Duration| match span {
            Some(span) if !(least..=LEASE_TTL.1).contains(&span.0) => {
                Err(format!("{option} is {span}; expected {least:?} to 1 h"))
            }
            _ => Ok(span.map(|span| span.0)),
        };
        let mut variables = BTreeMap::new();
        if let Some(file) = &self.env_file {
            let read = read(&base.join(file)).and_then(|text| parse_variables(&text));
            variables = read.map_err(|why| format!("env-file {}: {why}", file.display()))?;
        }
        variables.extend(self.env);
        if let Some(name) = variables.keys().find(|name| !is_variable(name)) {
            return Err(format!("env has {name:?}; expected a name of letters, digits and `_`"));
        }
        let env: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        if env.iter().chain(&self.command).map(String::len).sum::<usize>() > MAX_SPEC_BYTES {
            return Err(format!(
                "the command and its environment are too long; expected at most {MAX_SPEC_BYTES} bytes"
            ));
        }
        Ok(literal!(Declaration {
            name,
            copies: self.copies,
            command: Some(self.command).filter(|command| !command.is_empty()),
            dir: self.dir,
            health: self.health.as_deref().map(health_path).transpose()?,
            start_within: within("start-within", self.start_within, Duration::from_millis(100))?,
            lease: within("lease", self.lease, LEASE_TTL.0)?,
            env: (self.env_file.is_some() || !env.is_empty()).then_some(Environment(env)),
            dry_run: false,
            open: false,
        }))
    }
}

fn health_path(url: &str) -> Result<String, String> {
    match url.strip_prefix("http://:PORT").unwrap_or(url) {
        "none" => Ok(String::new()),
        "" if !url.is_empty() => Ok("/".to_owned()),
        path if path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(path.to_owned()),
        _ => Err(format!("health is {url:?}; expected http://:PORT/PATH with the word PORT, only /PATH, or none")),
    }
}

fn read(file: &Path) -> Result<String, String> {
    text::decode(fs::read(file).map_err(|error| format!("cannot read the file: {error}"))?)
}

fn is_variable(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Reads lines of `NAME=VALUE`. An error does not quote the line, which may be a secret.
fn parse_variables(text: &str) -> Result<BTreeMap<String, String>, String> {
    let lines = text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    let variable = |(line, number): (&str, u32)| {
        let pair = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let pair = pair.map(|(name, value)| (name.trim(), value.trim())).filter(|(name, _)| is_variable(name));
        let (name, value) = pair.ok_or_else(|| format!("line {number}: expected NAME=VALUE"))?;
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        Ok((name.to_owned(), unquoted.unwrap_or(value).to_owned()))
    };
    lines.map(variable).collect()
}

/// Reads the file of `node apply`.
pub(super) fn read_fleet(file: &Path) -> Result<Vec<Declaration>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fleet {
        services: BTreeMap<String, Settings>,
    }
    let text = read(file)?;
    // The usual message would quote the line.
    let fleet: Fleet = toml::from_str(&text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        format!("line {}: {}", before.filter(|byte| *byte == b'\n').count() + 1, error.message())
    })?;
    let declaration = |(name, settings): (String, Settings)| {
        let wish = parse_name(&name).and_then(|name| settings.declaration(name, false, file.parent().unwrap_or(file)));
        wish.map_err(|why| format!("service {name:?}: {why}"))
    };
    fleet.services.into_iter().map(declaration).collect()
}
