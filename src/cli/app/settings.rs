//! The settings of an app, from the command line or from a file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_memory;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_client::files::apps::AppArchive;
use mutirao_os::PROGRAM;
use mutirao_wire::apps::{Declaration, Environment, MAX_APP_NAME, MAX_INSTANCES, MAX_SPEC_BYTES};
use mutirao_wire::{AppName, LEASE_TTL, MAX_SLOTS, Needs, text};
use serde::Deserialize;

use super::dotenv::{self, is_valid_variable_name};
use crate::cli::{path, toml_error};

/// An app's declaration as sent to the masters, and the archive of its input files.
pub(super) type PreparedApp = (Declaration, Option<AppArchive>);

#[derive(Args, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AppSettingsArgs {
    /// Number of instances, 0 to 100 [default: 1]
    #[arg(long, value_name = "COUNT")]
    #[serde(alias = "copies")]
    instances: Option<u32>,

    /// Health check on the port of each instance, such as http://:PORT/health, or none [default: none]
    #[arg(long, value_name = "URL")]
    health: Option<String>,

    /// File with environment variables, as for dotenv: NAME=VALUE on each line. It is read here, and its values are
    /// never shown
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    env_file: Option<PathBuf>,

    #[arg(skip)]
    env: BTreeMap<String, String>,

    /// Send this file or directory to the workers, such as the program itself; can be repeated. Each instance runs in a
    /// directory with a copy [default: none]
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml_list")]
    input: Option<Vec<PathBuf>>,

    /// Working directory on the workers [default: the directory with the inputs, or else the worker's own]
    #[arg(long = "workdir", value_name = "DIR")]
    dir: Option<String>,

    /// How long an instance may take to pass its first health check [default: 30]
    #[arg(long, value_name = "SECONDS")]
    start_within: Option<DurationArg>,

    /// Time until a lost worker's instances are moved. A worker that cannot reach a majority of the masters stops them
    /// after 70 % of this time [default: 20]
    #[arg(long, value_name = "SECONDS")]
    lease: Option<DurationArg>,

    /// Keep running without a majority of the masters. For a while, an instance may then run twice. Turn it off with
    /// --keep-running=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keep_running: Option<bool>,

    /// The port on which the program always listens. A machine then runs one instance, and an update stops it before
    /// the new one starts [default: 0, a free port for each instance]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// How long an instance may take to exit after SIGTERM, before it gets SIGKILL [default: 10]
    #[arg(long, value_name = "SECONDS")]
    stop_within: Option<DurationArg>,

    /// Slots to reserve per instance [default: 0]
    #[arg(long, value_name = "COUNT")]
    slots: Option<u32>,

    /// Memory to reserve per instance, such as 512M or 8G, or none. One that uses more is restarted [default: none]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,

    /// Require a worker started with --has NAME; reserves one unit of a counted resource, or COUNT; can be repeated
    /// [default: none]
    #[arg(long, value_name = "NAME[=COUNT]", value_delimiter = ',')]
    needs: Vec<String>,

    /// The program and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub(super) fn parse_name(text: &str) -> Result<AppName, String> {
    let name = AppName::new(text).filter(|_| text.len() <= MAX_APP_NAME);
    name.ok_or_else(|| format!("expected 1 to {MAX_APP_NAME} letters, digits, `_` and `-`"))
}

impl AppSettingsArgs {
    /// Validates the settings, and reads the inputs and the env file. Their paths are relative to `base`.
    pub(super) fn declaration(self, name: AppName, update: bool, base: &Path) -> Result<PreparedApp, String> {
        if self.command.is_empty() && !update {
            return Err(format!(
                "the command is missing, as in `{PROGRAM} app run {name} -- ./server`; to run a job \
                 instead of an app, use `{PROGRAM} submit`"
            ));
        }
        if let Some(count) = self.instances.filter(|count| *count > MAX_INSTANCES) {
            return Err(format!("{count} instances are too many; expected 0 to {MAX_INSTANCES}"));
        }
        if let Some(slots) = self.slots.filter(|slots| *slots > MAX_SLOTS) {
            return Err(format!("slots is {slots}; expected 0 to {MAX_SLOTS}"));
        }
        let memory = self.memory.map(|size| if size == "none" { Ok(0) } else { parse_memory(&size) });
        let needs = Some(self.needs).filter(|names| !names.is_empty());
        let needs = needs.map(|names| if names == ["none"] { Vec::new() } else { names });
        Needs::default().with_named(needs.iter().flatten()).map_err(|why| format!("needs: {why}"))?;
        let within = |option: &str, duration: Option<DurationArg>, least: Duration| match duration {
            Some(duration) if !(least..=LEASE_TTL.1).contains(&duration.0) => {
                Err(format!("{option} is {duration}; expected {least:?} to 1 h"))
            }
            _ => Ok(duration.map(|duration| duration.0)),
        };
        let mut variables = BTreeMap::new();
        if let Some(file) = &self.env_file {
            let file = std::path::absolute(base.join(file)).unwrap_or_else(|_| file.clone());
            let read = read(&file).and_then(|text| dotenv::parse(&text));
            variables = read.map_err(|why| format!("env-file {}: {why}", file.display()))?;
        }
        variables.extend(self.env);
        let has_env = self.env_file.is_some() || !variables.is_empty();
        // Drop a PORT variable that equals `--port`, because the instance gets that value anyway.
        variables.retain(|name, value| {
            name != "PORT" || self.port.is_none_or(|port| port == 0 || value.parse() != Ok(port))
        });
        if let Some(name) = variables.keys().find(|name| !is_valid_variable_name(name)) {
            return Err(format!("env has {name:?}; expected a name of letters, digits and `_`"));
        }
        let env: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        if env.iter().chain(&self.command).map(String::len).sum::<usize>() > MAX_SPEC_BYTES {
            return Err(format!(
                "the command and its environment are too long; expected at most {MAX_SPEC_BYTES} bytes"
            ));
        }
        let env = Environment(env);
        env.check_names()?;
        let paths = self.input.as_ref().filter(|paths| !paths.iter().all(|path| path == Path::new("none")));
        let archive =
            paths.map(|paths| AppArchive::of(base, paths)).transpose().map_err(|error| format!("input: {error}"))?;
        let declaration = Declaration {
            name,
            copies: self.instances,
            command: Some(self.command).filter(|command| !command.is_empty()),
            dir: self.dir,
            health: self.health.as_deref().map(health_path).transpose()?,
            start_within: within("start-within", self.start_within, Duration::from_millis(100))?,
            lease: within("lease", self.lease, LEASE_TTL.0)?,
            keep_running: self.keep_running,
            port: self.port.map(u32::from),
            stop_within: within("stop-within", self.stop_within, Duration::from_millis(100))?,
            slots: self.slots,
            memory: memory.transpose().map_err(|why| format!("memory: {why}"))?,
            needs,
            input: self.input.map(|_| archive.as_ref().map(|it| it.set.clone()).unwrap_or_default()),
            env: has_env.then_some(env),
            dry_run: false,
            open: false,
        };
        Ok((declaration, archive))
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
    Ok(text::decode(fs::read(file).map_err(|error| format!("cannot read the file: {error}"))?)?)
}

/// Parses the TOML file given to `mutirao app apply`.
pub(super) fn read_apps(file: &Path) -> Result<Vec<PreparedApp>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct AppsFile {
        #[serde(alias = "services")]
        apps: BTreeMap<String, AppSettingsArgs>,
    }
    let text = read(file)?;
    let declared: AppsFile = toml::from_str(&text).map_err(|error| toml_error::without_values(error, &text))?;
    let declaration = |(name, settings): (String, AppSettingsArgs)| {
        let app = parse_name(&name).and_then(|name| settings.declaration(name, false, file.parent().unwrap_or(file)));
        app.map_err(|why| format!("app {name:?}: {why}"))
    };
    declared.apps.into_iter().map(declaration).collect()
}
