//! A master's raw options from the command line, the environment or a file. The `options` module validates them.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Arg, Args, ValueEnum};
use mutirao_cli_support::option_types::{
    self, AdvertiseArg, BindHost, ByteSizeArg, DiscoveryArg, DurabilityArg, DurationArg, NameArg, PeerListArg, Percent,
    SupervisorArg, whole_number,
};
use serde::Deserialize;

use super::shared_options::SharedArgs;
use crate::cli::path;

/// The value names of options that take a number. After these, `-1` is reported as a bad value, not an unknown option.
const NUMERIC_VALUE_NAMES: [&str; 7] = ["BYTES", "COUNT", "JOBS", "PERCENT", "PORT", "SECONDS", "WORKERS"];

/// Completes an option's definition with its environment variable, and with the parser settings implied by its value
/// name.
pub(crate) fn complete(option: Arg) -> Arg {
    let variable = format!("NODE_{}", option.get_id().as_str().to_uppercase());
    // Leak the name, because clap needs it for the lifetime of the process.
    let option = option.env(&*variable.leak());
    let value_name = option.get_value_names().and_then(|names| Some(names.first()?.to_string())).unwrap_or_default();
    match value_name.as_str() {
        "BOOL" => option
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_parser(BoolishValueParser::new()),
        name => {
            let is_number = NUMERIC_VALUE_NAMES.contains(&name);
            option.allow_negative_numbers(is_number)
        }
    }
}

/// Options from one source: either the command line with the environment, or the configuration file. An option that the
/// source does not set is `None`.
#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[command(mut_args = complete)]
pub(crate) struct RunArgs {
    /// TCP port to listen on; 0 picks a free port [default: 9101]
    #[arg(long, value_name = "PORT", help_heading = "Network", value_parser = option_types::parse_port)]
    #[serde(deserialize_with = "option_types::port")]
    pub(crate) port: Option<u16>,

    /// IP address to listen on, or localhost [default: 127.0.0.1]
    #[arg(long, value_name = "IP", help_heading = "Network")]
    pub(crate) host: Option<BindHost>,

    /// Peer to stay connected to; can be repeated. The node detects the peer's protocol unless dialect names it
    /// (native, seed, 2025-2, 2026-1, 2026-2). workers is the port for workers, if the peer has a separate one.
    /// NODE_PEER separates peers by spaces or commas
    #[serde(deserialize_with = "option_types::peers")]
    #[arg(long, value_name = "HOST:PORT[,dialect=NAME][,workers=PORT]", help_heading = "Network")]
    pub(crate) peer: Option<Vec<PeerListArg>>,

    /// Address at which others reach this node; needed if it differs from --host and --port
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Network")]
    pub(crate) advertise: Option<AdvertiseArg>,

    /// Let an unauthenticated node listen on the network, and a secured one ask browsers for a token without TLS. For trusted networks only
    #[arg(long, value_name = "BOOL", help_heading = "Network")]
    pub(crate) insecure: Option<bool>,

    /// Exchange peer status over TCP only, which is slower. By default, a master also uses UDP on --port
    #[arg(long, value_name = "BOOL", help_heading = "Network")]
    pub(crate) no_udp: Option<bool>,

    /// Interval between heartbeats to a peer; in seconds or as 500ms, 2s, 1m; must be below --timeout [default: 2]
    #[arg(long, value_name = "SECONDS", help_heading = "Heartbeats")]
    pub(crate) interval: Option<DurationArg>,

    /// Mark an unresponsive peer TIMEOUT after this long [default: 6]
    #[arg(long, value_name = "SECONDS", help_heading = "Heartbeats")]
    pub(crate) timeout: Option<DurationArg>,

    /// Forget a lost peer after this long; configured peers are never forgotten [default: 600, or twice --timeout if
    /// that is longer]
    #[arg(long, value_name = "SECONDS", help_heading = "Heartbeats")]
    pub(crate) forget: Option<DurationArg>,

    /// Time until a lost master's workers are adopted; other masters in its group take them over [default: 60, or twice
    /// --timeout if that is longer]
    #[arg(long, value_name = "SECONDS", help_heading = "Loans")]
    pub(crate) forget_owner: Option<DurationArg>,

    /// When this master borrows, and what it lends [default: slots, or threshold if --capacity, --release or --hold
    /// is set]
    #[arg(long, value_enum, value_name = "RULE", help_heading = "Loans")]
    pub(crate) lending: Option<LendingRuleArg>,

    /// Master in another cluster to share slots with; can be repeated. token-file holds a token from that cluster with
    /// the role neighbour. Optional fields: slots=COUNT and method=PATTERN limit what it may use here; confined=yes
    /// sandboxes its commands; ca=FILE or ca=none, cert=FILE and key=FILE override the TLS options
    #[arg(long, value_name = "HOST:PORT,token-file=FILE", help_heading = "Loans")]
    #[serde(deserialize_with = "super::shared_options::one_or_more")]
    pub(crate) neighbour: Option<Vec<String>>,

    /// Who may borrow workers from this master [default: everyone]
    #[arg(long, value_enum, value_name = "WHO", help_heading = "Loans")]
    pub(crate) lend: Option<LendTo>,

    /// Number of workers that are never lent [default: 1]. Unless set explicitly, it does not apply to lending single
    /// slots
    #[arg(long, value_name = "WORKERS", help_heading = "Loans", value_parser = option_types::parse_count)]
    pub(crate) keep: Option<u32>,

    /// Maximum number of workers lent to one borrower at a time [default: no limit]
    #[arg(long, value_name = "WORKERS", help_heading = "Loans", value_parser = option_types::parse_count)]
    pub(crate) cap: Option<u32>,

    /// Delay between loans to the same borrower; also applies after workers are returned [default: 5]. Unless set
    /// explicitly, it does not apply to lending single slots
    #[arg(long, value_name = "SECONDS", help_heading = "Loans")]
    pub(crate) cooldown: Option<DurationArg>,

    /// How long a loan lasts without a renewal [default: 30]
    #[arg(long, value_name = "SECONDS", help_heading = "Loans")]
    pub(crate) lease: Option<DurationArg>,

    /// How long a lent worker may take to arrive at its borrower, and how long a borrower keeps one that has no work
    /// [default: 10]
    #[arg(long, value_name = "SECONDS", help_heading = "Loans")]
    pub(crate) match_timeout: Option<DurationArg>,

    /// Grace period before a guest job is preempted; this master's jobs wait equally long for a recalled worker. If
    /// set, also how long this master may spend finishing its jobs at shutdown [default: 10]
    #[arg(long, value_name = "SECONDS", help_heading = "Loans")]
    pub(crate) grace: Option<DurationArg>,

    /// Human-readable name [default: the first eight characters of the id]
    #[arg(long, value_name = "NAME", help_heading = "Identity and state")]
    pub(crate) name: Option<NameArg>,

    /// Group of masters that this node belongs to [default: default]
    #[arg(long, value_name = "NAME", help_heading = "Identity and state")]
    pub(crate) group: Option<NameArg>,

    /// Number of masters needed to form a group; 1 to 5, and they must see each other [default: none; a group forms
    /// after --timeout, or immediately without peers]
    #[arg(long, value_name = "COUNT", help_heading = "Identity and state", value_parser = option_types::parse_count)]
    pub(crate) expect: Option<u32>,

    /// Election timeout; an election starts when the leader has been unresponsive for this long, 20ms to 60s
    /// [default: 250ms]
    #[arg(long, value_name = "SECONDS", help_heading = "Identity and state")]
    pub(crate) election: Option<DurationArg>,

    /// Where to store state; either the parent of the per-port state directories, or one of them
    /// [default: $XDG_STATE_HOME/mutirao, or the equivalent of this system]
    #[arg(long, value_name = "DIR", help_heading = "Identity and state", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) data_dir: Option<PathBuf>,

    /// Discard the stored state and start with a new id
    #[arg(long, value_name = "BOOL", help_heading = "Identity and state")]
    pub(crate) fresh: Option<bool>,

    /// Keep nothing on disk; the node gets a new id at each start
    #[arg(long, value_name = "BOOL", help_heading = "Identity and state")]
    pub(crate) ephemeral: Option<bool>,

    /// Queue length above which the master is overloaded (saturated) [default: 100]
    #[arg(long, value_name = "JOBS", help_heading = "Load", value_parser = option_types::parse_jobs)]
    pub(crate) capacity: Option<u64>,

    /// Queue length below which the master is no longer overloaded [default: 60 % of --capacity]
    #[arg(long, value_name = "JOBS", help_heading = "Load", value_parser = option_types::parse_jobs)]
    pub(crate) release: Option<u64>,

    /// Delay before the overloaded state changes; the queue must stay above --capacity, or below --release, for this
    /// long [default: 2]
    #[arg(long, value_name = "SECONDS", help_heading = "Load")]
    pub(crate) hold: Option<DurationArg>,

    /// CPU use, in percent, above which the node reports high CPU load; 0 turns the check off [default: 70]
    #[arg(long, value_name = "PERCENT", help_heading = "Load")]
    pub(crate) cpu_threshold: Option<Percent>,

    /// When a job counts as accepted. fsync: once it is on disk; os: once the operating system has it; memory:
    /// immediately, but a crash loses it [default: fsync]
    #[arg(long, value_name = "WORD", help_heading = "Jobs")]
    pub(crate) durability: Option<DurabilityArg>,

    /// Default number of masters that store each job; with 2, a job survives the loss of a disk [default: 1]
    #[arg(long, value_name = "COUNT", help_heading = "Jobs", value_parser = whole_number::<u32>(1..=2))]
    pub(crate) copies: Option<u32>,

    /// Maximum number of waiting and running jobs [default: 1000000]
    #[arg(long, value_name = "JOBS", help_heading = "Jobs", value_parser = option_types::parse_jobs)]
    pub(crate) max_jobs: Option<u64>,

    /// Maximum total size of jobs and stored results; in bytes, or as 512M or 2G [default: 1G]
    #[arg(long, value_name = "BYTES", help_heading = "Jobs")]
    pub(crate) max_bytes: Option<ByteSizeArg>,

    /// Maximum size of one input or output file; files do not count towards --max-bytes [default: 1G]
    #[arg(long, value_name = "BYTES", help_heading = "Jobs")]
    pub(crate) max_file_bytes: Option<ByteSizeArg>,

    /// Maximum size of the file cache; it keeps files that no job needs, to avoid transferring them again
    /// [default: 10G]
    #[arg(long, value_name = "BYTES", help_heading = "Jobs")]
    pub(crate) max_cache_bytes: Option<ByteSizeArg>,

    /// Default maximum number of attempts per job [default: 3]
    #[arg(long, value_name = "COUNT", help_heading = "Jobs", value_parser = option_types::parse_count)]
    pub(crate) attempts: Option<u32>,

    /// Default time limit per attempt, or none [default: 10m]
    #[arg(long, value_name = "SECONDS", help_heading = "Jobs")]
    pub(crate) job_timeout: Option<option_types::JobTimeout>,

    /// Delay before the first retry; doubles after each failed attempt, up to 5m [default: 1]
    #[arg(long, value_name = "SECONDS", help_heading = "Jobs")]
    pub(crate) retry_pause: Option<DurationArg>,

    /// Maximum number of job results to keep [default: 100000]
    #[arg(long, value_name = "JOBS", help_heading = "Jobs", value_parser = option_types::parse_jobs)]
    pub(crate) keep_results: Option<u64>,

    /// How long results are kept; ten times as long for batches and for jobs that ran out of attempts [default: 24h]
    #[arg(long, value_name = "SECONDS", help_heading = "Jobs")]
    pub(crate) keep_for: Option<DurationArg>,

    /// Directory of programs to offer as services; each needs a manifest (TOML)
    #[arg(long, value_name = "DIR", help_heading = "Services", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) services: Option<PathBuf>,

    /// Enable shell.run for `mutirao call`; any client can then run any command here. Jobs never run on a master: they
    /// need a worker with --allow-exec
    #[arg(long, value_name = "BOOL", help_heading = "Services")]
    pub(crate) allow_exec: Option<bool>,

    /// Let workers discover this master on this UDP port [default without a number: 5000]
    #[arg(long, value_name = "PORT", help_heading = "Network", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) discovery: Option<DiscoveryArg>,

    /// Class supervisor to report to every 10 s. tls:// or port 443 means TLS, tcp:// plain TCP, http:// a POST
    #[arg(long, value_name = "[tcp://|tls://]HOST:PORT", help_heading = "Supervisor")]
    pub(crate) supervisor: Option<SupervisorArg>,

    /// Name under which the supervisor lists this master [default: its id]
    #[arg(long, value_name = "NAME", help_heading = "Supervisor")]
    pub(crate) supervisor_name: Option<NameArg>,

    /// CA certificates (PEM) to trust for the supervisor, in addition to those of this system
    #[arg(long, value_name = "FILE", help_heading = "Supervisor", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) supervisor_ca: Option<PathBuf>,

    /// Shell command to run on events, such as a finished batch, a lost machine or a nearly full disk; it gets the event
    /// as JSON on standard input
    #[arg(long, value_name = "COMMAND", help_heading = "Events", hide_env_values = true)]
    pub(crate) on_event: Option<String>,

    /// MQTT broker for Home Assistant and job submission; as `mqtt://[USER@]HOST[:PORT]`, or `mqtts://` for TLS
    #[arg(long, value_name = "URL", help_heading = "MQTT", hide_env_values = true)]
    pub(crate) mqtt: Option<String>,

    /// File with the password for the user in --mqtt [default: the variable NODE_MQTT_PASSWORD]
    #[arg(long, value_name = "FILE", help_heading = "MQTT", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) mqtt_password_file: Option<PathBuf>,

    /// CA certificates (PEM) to trust for the broker [default: those of this system]
    #[arg(long, value_name = "FILE", help_heading = "MQTT", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) mqtt_ca: Option<PathBuf>,

    /// Certificate (PEM) to present to the broker
    #[arg(long, value_name = "FILE", help_heading = "MQTT", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) mqtt_cert: Option<PathBuf>,

    /// Private key (PEM) of --mqtt-cert
    #[arg(long, value_name = "FILE", help_heading = "MQTT", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    pub(crate) mqtt_key: Option<PathBuf>,

    /// Topic prefix for this master; each master needs its own [default: mutirao/NAME]
    #[arg(long, value_name = "TOPIC", help_heading = "MQTT")]
    pub(crate) mqtt_topic: Option<String>,

    /// Discovery prefix of Home Assistant [default: homeassistant]
    #[arg(long, value_name = "TOPIC", help_heading = "MQTT")]
    pub(crate) mqtt_discovery: Option<String>,

    /// Methods that may be submitted over MQTT, such as text.reverse or text.*, or none; can be repeated [default: all
    /// except commands]
    #[arg(long, value_name = "PATTERN", help_heading = "MQTT")]
    #[serde(deserialize_with = "super::shared_options::one_or_more")]
    pub(crate) mqtt_method: Option<Vec<String>>,

    /// Allow draining and resuming workers over MQTT; open to anyone who can publish to the broker [default: only if
    /// this master does not authenticate its clients]
    #[arg(long, value_name = "BOOL", help_heading = "MQTT")]
    pub(crate) mqtt_switches: Option<bool>,

    /// Remove a disconnected worker from Home Assistant after this time, unless it is drained [default: 24h]
    #[arg(long, value_name = "SECONDS", help_heading = "MQTT")]
    pub(crate) mqtt_forget: Option<DurationArg>,

    #[command(flatten)]
    #[serde(skip)]
    pub(crate) shared: SharedArgs,

    /// Class collector to report to every 10 s, or `none` [default: the one named in the manifests]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Class of 2026/2")]
    pub(crate) collector: Option<option_types::CollectorArg>,

    /// How much to log [default: info]
    #[arg(long, value_name = "LEVEL", ignore_case = true, help_heading = "Output")]
    pub(crate) log_level: Option<LogLevelArg>,

    /// Format of the peer table on standard output; auto is a table on a terminal, otherwise text [default: auto]
    #[arg(long, value_name = "FORM", help_heading = "Output")]
    pub(crate) output: Option<OutputArg>,

    /// Configuration file (TOML); its keys are the names of these options
    #[arg(long, value_name = "FILE", help_heading = "Output", value_parser = path::parser())]
    #[serde(skip)]
    pub(crate) config: Option<PathBuf>,
}

/// `--log-level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogLevelArg {
    /// Nothing.
    Off,
    /// Failures.
    #[value(alias = "critical")]
    Error,
    /// Also problems that need action.
    #[value(alias = "warning")]
    Warn,
    /// Also normal events.
    Info,
    /// Also details for troubleshooting.
    Debug,
    /// Everything, including the libraries.
    Trace,
}

/// `--lend`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LendTo {
    /// Any master that asks.
    Everyone,
    /// Only members of this master's group.
    Group,
    /// Nobody.
    Nobody,
}

/// `--lending`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LendingRuleArg {
    /// Free slots are lent as soon as a job waits.
    Slots,
    /// Whole workers are lent to an overloaded master.
    Threshold,
}

/// `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OutputArg {
    /// On a terminal, a table and one short line for each event; otherwise text.
    Auto,
    /// A live table, with detailed events and protocol messages.
    Table,
    /// One line of text for each update of the peer table.
    Text,
    /// JSON lines, for programs.
    Json,
    /// Nothing; the log is still written.
    None,
}

impl AsMut<SharedArgs> for RunArgs {
    fn as_mut(&mut self) -> &mut SharedArgs {
        &mut self.shared
    }
}

impl RunArgs {
    /// Fills in unset options from a lower-priority source.
    pub(crate) fn or(self, other: RunArgs) -> RunArgs {
        macro_rules! each {
            ($($field:ident),*) => { RunArgs { shared: self.shared.or(other.shared), $($field: self.$field.or(other.$field)),* } };
        }
        each! {
            port, host, peer, advertise, insecure, interval, timeout, forget, forget_owner, lending, lend, keep, cap,
            cooldown, lease, grace, name, group, expect, election, data_dir, fresh, ephemeral, capacity, release, hold,
            cpu_threshold, durability, copies, max_jobs, max_bytes, max_file_bytes, attempts, job_timeout, retry_pause, keep_results,
            keep_for, services, allow_exec, discovery, supervisor, supervisor_ca, supervisor_name, log_level, output, config, no_udp,
            collector, mqtt, mqtt_password_file, mqtt_ca, mqtt_cert, mqtt_key, mqtt_topic, mqtt_discovery, mqtt_method,
            mqtt_switches, mqtt_forget, neighbour, max_cache_bytes, match_timeout, on_event
        }
    }
}
