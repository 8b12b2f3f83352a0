//! `mutirao worker`: runs a worker, which works for one master at a time.

use std::path::PathBuf;

use clap::Args;
use mutirao_batch::fields::parse_memory;
use mutirao_builders::worker_defaults;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::{
    self, BindHost, ByteSizeArg, DiscoveryArg, DurationArg, NameArg, PeerArg, PeerListArg,
};
use mutirao_cli_support::options::{OptionError, check};
use mutirao_process::sandbox::SandboxPolicy;
use mutirao_service::gpus::GpuPolicy;
use mutirao_service::{Query, Service, SlowQuery, SlurmAllocation, SumRange, check_devices, sandboxing_shell};
use mutirao_state_machine::WorkerConfig;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::{DISCOVERY_PORT, course};
use serde::Deserialize;

use super::lending_policy::{LendHours, LendWhen, lending_policy, owners, trusted_circles};
use super::option_source::read_file;
use super::options::{LogLevelArg, NodeOptions, OutputArg, RunArgs, complete, merge_peers};
use super::run;
use super::shared_options::SharedArgs;
use crate::cli::node_args::DEFAULT_NODE;
use crate::cli::path;

/// Options of a worker from one source, like [`RunArgs`] for a master.
#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[command(after_long_help = EXAMPLES, mut_args = complete)]
pub(crate) struct WorkerArgs {
    /// The master to work for; repeat it to list fallbacks, tried in this order. Without --master, the worker searches
    /// for a master by UDP, and without --discovery then tries 127.0.0.1:9101. NODE_MASTER separates masters by spaces
    #[serde(deserialize_with = "option_types::peers")]
    #[arg(long, value_name = "HOST:PORT[,dialect=NAME]", help_heading = "Work")]
    master: Option<Vec<PeerListArg>>,

    /// Number of jobs to run at a time [default: one for each core]
    #[arg(long, value_name = "COUNT", help_heading = "Work", value_parser = option_types::parse_count)]
    slots: Option<u32>,

    /// Resource that jobs can request with --needs; a count such as gpu=2, or a property such as linux; repeat it, or
    /// separate by commas. memory=16G sets the memory for jobs [default: all that this process may use]
    #[arg(long, value_name = "NAME[=COUNT]", help_heading = "Work")]
    #[serde(deserialize_with = "one_or_more")]
    has: Option<Vec<String>>,

    /// Offer this machine's NVIDIA GPUs to jobs; found with nvidia-smi, and limited by CUDA_VISIBLE_DEVICES. Neighbours
    /// get only those declared with --has [default: true if the first `mutirao up` or `mutirao join` finds any]
    #[arg(long, value_name = "BOOL", help_heading = "Work")]
    detect_gpus: Option<bool>,

    /// Give jobs a GPU even while other programs are using it
    #[arg(long, value_name = "BOOL", help_heading = "Work")]
    use_busy_gpus: Option<bool>,

    /// Directory of programs to offer as services; each needs a manifest (TOML)
    #[arg(long, value_name = "DIR", help_heading = "Work", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    services: Option<PathBuf>,

    /// Maximum size of the file cache; it keeps files that no job needs, to avoid transferring them again
    /// [default: 10G]
    #[arg(long, value_name = "BYTES", help_heading = "Work")]
    max_cache_bytes: Option<ByteSizeArg>,

    /// Allow jobs to run commands (shell.run); anyone who can submit jobs to the master can then run anything here. Not
    /// available if other machines can reach a master that has no secret
    #[arg(long, value_name = "BOOL", help_heading = "Work")]
    allow_exec: Option<bool>,

    /// Allow commands from an unauthenticated master; if other machines can reach it, anyone on its network can then
    /// run anything here
    #[arg(long, value_name = "BOOL", help_heading = "Work")]
    allow_exec_from_anybody: Option<bool>,

    /// Time for running jobs to finish at shutdown; 365d lets every job finish, and a second Ctrl-C stops them
    /// immediately [default: 30]
    #[arg(long, value_name = "SECONDS", help_heading = "Work")]
    grace: Option<DurationArg>,

    /// Exit after being idle this long, such as 5m; idle means no job, call or app [default: never]
    #[arg(long, value_name = "DURATION", help_heading = "Work")]
    end_when_idle: Option<DurationArg>,

    /// Walltime of the worker, such as 2h. It accepts only jobs whose time limit fits, and requeues running jobs before
    /// it exits [default: the rest of a Slurm allocation, or never]
    #[arg(long, value_name = "DURATION", help_heading = "Work")]
    end_after: Option<DurationArg>,

    /// Maximum time a job is given to stop; caps what it requests with --stop-within or --checkpoint [default: 60]
    #[arg(long, value_name = "SECONDS", help_heading = "Work")]
    max_stop_within: Option<DurationArg>,

    /// Lend this machine only during these hours; in local time, such as 19-07 or 18:30-08:00. At the end, guests save
    /// their checkpoints and are preempted [default: 0-24]
    #[arg(long, value_name = "FROM-TO", help_heading = "Work")]
    lend_hours: Option<LendHours>,

    /// When other labs' jobs (guests) may start on this machine [default: always]
    #[arg(long, value_name = "WHEN", ignore_case = true, help_heading = "Work")]
    lend_when: Option<LendWhen>,

    /// Maximum slots to lend on this machine; shared by all neighbours, and 0 lends none. Outside a lab, it applies to
    /// all other masters [default: all]
    #[arg(long, value_name = "COUNT", help_heading = "Work")]
    lend_slots: Option<u32>,

    /// Give this machine's owner priority; everyone else's jobs obey --lend-hours, --lend-when and `mutirao loan
    /// pause`, and their commands run at the lowest priority [default: true with --owner]
    #[arg(long, value_name = "BOOL", help_heading = "Work")]
    desktop: Option<bool>,

    /// Owner of this desktop, as shown by `mutirao job ls`; can be repeated. In a lab, jobs submitted from this machine
    /// always count as the owner's
    #[arg(long, value_name = "NAME", help_heading = "Work")]
    #[serde(deserialize_with = "super::shared_options::one_or_more")]
    owner: Option<Vec<String>>,

    /// Sandbox the commands of all jobs and calls; by default, only untrusted neighbours' commands are sandboxed
    #[arg(long, value_name = "BOOL", help_heading = "Sandbox")]
    confine: Option<bool>,

    /// Path that sandboxed commands may read; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Sandbox", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml_list")]
    share: Option<Vec<PathBuf>>,

    /// Let sandboxed commands use the network; that includes this machine's own ports
    #[arg(long, value_name = "BOOL", help_heading = "Sandbox")]
    guest_network: Option<bool>,

    /// Per-slot resource limits in the sandbox; for example memory=2G,disk=10G,processes=512. Without memory=, a job
    /// gets its --memory, or else its slots' share of half the memory [default: disk=10G,processes=512]
    #[arg(long, value_name = "NAME=AMOUNT", help_heading = "Sandbox")]
    #[serde(deserialize_with = "super::shared_options::one_or_more")]
    guest_limit: Option<Vec<String>>,

    /// Lend even if no sandbox is available; neighbours' commands then run with this account's full permissions
    #[arg(long, value_name = "BOOL", help_heading = "Sandbox")]
    lend_unconfined: Option<bool>,

    /// Trust a circle's members like invited neighbours; on this machine they then benefit from --share,
    /// --guest-network, --lend-unconfined, --services and raised limits; can be repeated
    #[arg(long, value_name = "NAME", help_heading = "Sandbox")]
    #[serde(deserialize_with = "super::shared_options::one_or_more")]
    trust_circle: Option<Vec<String>>,

    /// Name of the worker; a restart with the same name reuses its state [default: the first eight characters of the
    /// id]
    #[arg(long, value_name = "NAME", help_heading = "Identity and state")]
    name: Option<NameArg>,

    /// TCP port for queries such as LOAD and EVENTS; 0 picks a free port [default: 0]
    #[arg(long, value_name = "PORT", help_heading = "Network", value_parser = option_types::parse_port)]
    #[serde(deserialize_with = "option_types::port")]
    port: Option<u16>,

    /// IP address to listen on, or localhost [default: 127.0.0.1]
    #[arg(long, value_name = "IP", help_heading = "Network")]
    host: Option<BindHost>,

    /// Let an unauthenticated node listen on the network, and a secured one ask browsers for a token without TLS. For trusted networks only
    #[arg(long, value_name = "BOOL", help_heading = "Network")]
    insecure: Option<bool>,

    /// UDP port for discovering a master; used if --master is not given [default: 5000]
    #[arg(long, value_name = "PORT", help_heading = "Network", num_args = 0..=1, default_missing_value = "true")]
    discovery: Option<DiscoveryArg>,

    /// Exchange large inputs directly between workers; uses a port that serves only requests signed by their common
    /// master [default: true after `mutirao join` and with --forward-port]
    #[arg(long, value_name = "BOOL", help_heading = "Network")]
    forward: Option<bool>,

    /// TCP port for --forward, for a firewall between the workers [default: any free one]
    #[arg(long, value_name = "PORT", help_heading = "Network", value_parser = option_types::parse_port)]
    forward_port: Option<u16>,

    /// Interval between heartbeats to the master; in seconds or as 500ms, 2s, 1m; must be below --timeout [default: 2]
    #[arg(long, value_name = "SECONDS", help_heading = "Network")]
    interval: Option<DurationArg>,

    /// Time until an unresponsive master counts as lost [default: 6]
    #[arg(long, value_name = "SECONDS", help_heading = "Network")]
    timeout: Option<DurationArg>,

    /// Where to store state; either the parent of the per-worker state directories, or one of them
    /// [default: $XDG_STATE_HOME/mutirao, or the equivalent of this system]
    #[arg(long, value_name = "DIR", help_heading = "Identity and state", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    data_dir: Option<PathBuf>,

    /// Discard the stored state and start with a new id
    #[arg(long, value_name = "BOOL", help_heading = "Identity and state")]
    fresh: Option<bool>,

    /// Keep nothing on disk; the worker gets a new id at each start
    #[arg(long, value_name = "BOOL", help_heading = "Identity and state")]
    ephemeral: Option<bool>,

    /// File with a worker token; use it to keep the cluster secret off this worker
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    token_file: Option<PathBuf>,

    #[command(flatten)]
    #[serde(skip)]
    shared: SharedArgs,

    /// Time that each job of the built-in services query and sum_range takes [default: 0]
    #[arg(long, value_name = "SECONDS", help_heading = "Class of 2026/2")]
    work: Option<DurationArg>,

    /// How much to log [default: info]
    #[arg(long, value_name = "LEVEL", ignore_case = true, help_heading = "Output")]
    log_level: Option<LogLevelArg>,

    /// Format of the peer table on standard output; auto is a table on a terminal, otherwise nothing [default: auto]
    #[arg(long, value_name = "FORM", help_heading = "Output")]
    output: Option<OutputArg>,

    /// Configuration file (TOML); its keys are the names of these options
    #[arg(long, value_name = "FILE", help_heading = "Output", value_parser = path::parser())]
    #[serde(skip)]
    config: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Examples:
  node worker --master 127.0.0.1:9101
  node worker --master lab-1:9101 --master lab-2:9101 --slots 8
  node worker --services ./services --name crusher
  node worker --master 127.0.0.1:9101 --allow-exec

After Ctrl-C or SIGTERM the worker finishes its running jobs, within --grace; a
second signal kills them. `node member drain` only pauses it.

State: a worker finds its id again by its --name. Without a name, it takes the
first number that no other unnamed worker is using.";

impl AsMut<SharedArgs> for WorkerArgs {
    fn as_mut(&mut self) -> &mut SharedArgs {
        &mut self.shared
    }
}

impl WorkerArgs {
    /// Fills in unset options from a lower-priority source.
    fn or(self, other: WorkerArgs) -> WorkerArgs {
        macro_rules! each {
            ($($field:ident),*) => { WorkerArgs { shared: self.shared.or(other.shared), $($field: self.$field.or(other.$field)),* } };
        }
        each! {
            confine, share, guest_network, guest_limit, lend_unconfined, trust_circle, lend_slots,
            end_when_idle, end_after, detect_gpus, use_busy_gpus,
            master, slots, has, services, allow_exec, allow_exec_from_anybody, grace, name, port, host, insecure,
            discovery, interval, timeout, data_dir, fresh, ephemeral, log_level, output, config, token_file, work,
            max_cache_bytes, max_stop_within, lend_hours, lend_when, desktop, owner, forward, forward_port
        }
    }

    /// Applies the defaults, and validates the options individually and in combination.
    fn resolve(self) -> Result<NodeOptions, OptionError> {
        let mut masters = merge_peers("--master", self.master.unwrap_or_default())?;
        let team = self.shared.team.team(course::Role::Worker, self.name, &masters)?;
        if masters.is_empty() {
            masters.extend(team.home.as_ref().map(|home| PeerArg::new(home.address())));
        }
        for master in &masters {
            check(master.workers.is_none(), || {
                format!(
                    "--master {}: workers=PORT is only for --peer; use --master HOST:PORT with the master's worker port",
                    master.address
                )
            })?;
        }
        let mut defaults = worker_defaults();
        if let Some(allocation) = SlurmAllocation::current() {
            defaults.slots = allocation.cores.min(mutirao_wire::MAX_SLOTS);
        }
        let worker = WorkerConfig {
            masters: masters.iter().map(|master| master.address.clone()).collect(),
            slots: self.slots.unwrap_or(if team.is_enrolled { 1 } else { defaults.slots }),
            grace: self.grace.or_else(systemd_default_grace).map_or(defaults.grace, |duration| duration.0),
        };
        worker.check().map_err(|error| OptionError(format!("--{error}")))?;
        let searches = worker.masters.is_empty();
        let discovery = self.discovery.map_or(Some(DISCOVERY_PORT), |discovery| discovery.0).filter(|_| searches);
        check(!searches || discovery.is_some(), || {
            "--discovery=false without --master: the worker has no way to find a master; add --master or enable \
             discovery"
                .to_owned()
        })?;
        let uses_defaults = searches && self.discovery.is_none();
        let exec_from_anybody = self.allow_exec_from_anybody == Some(true);
        check(!exec_from_anybody || self.allow_exec == Some(true), || {
            "--allow-exec-from-anybody has no effect without --allow-exec; add that option too".to_owned()
        })?;
        let mut shared = self.shared;
        shared.token_file = self.token_file;
        let slots = worker.slots;
        let private = shared.credentials().chain(&self.data_dir).cloned().chain(mutirao_os::state_directory());
        let private = Vec::from_iter(private.chain([std::env::temp_dir()]));
        let args = RunArgs {
            shared,
            port: Some(self.port.unwrap_or(0)),
            host: self.host,
            insecure: self.insecure,
            interval: self.interval,
            timeout: self.timeout,
            name: team.name.clone(),
            data_dir: self.data_dir,
            fresh: self.fresh,
            ephemeral: self.ephemeral,
            services: self.services,
            max_cache_bytes: self.max_cache_bytes,
            allow_exec: self.allow_exec,
            log_level: self.log_level,
            output: self.output,
            discovery: Some(DiscoveryArg(discovery)),
            ..RunArgs::default()
        };
        let mut options = NodeOptions::resolve(args, Some(worker))?;
        options.setup.protocols.lending_policy =
            Some(lending_policy(self.lend_hours, self.lend_when, owners(self.desktop, self.owner)?));
        options.setup.protocols.fallback = DEFAULT_NODE.parse().ok().filter(|_| uses_defaults);
        options.setup.protocols.max_stop_within = self.max_stop_within.map(|duration| duration.0);
        let forwards = self.forward.unwrap_or(self.forward_port.is_some());
        options.setup.protocols.forward_port = forwards.then(|| self.forward_port.unwrap_or(0));
        options.lifetime = super::lifetime::from_options(self.end_when_idle, self.end_after, self.max_stop_within)?;
        options.setup.config.commands_for_anybody = exec_from_anybody;
        options.setup.protocols.resources =
            parse_resources(&self.has.unwrap_or_default()).map_err(|why| OptionError(format!("--has: {why}")))?;
        options.setup.protocols.gpu_policy =
            GpuPolicy { detects: self.detect_gpus == Some(true), uses_busy: self.use_busy_gpus == Some(true) };
        let memory = options.setup.protocols.resources.memory;
        options.setup.protocols.resources.lend_slots = self.lend_slots;
        options.setup.protocols.resources.has_gpu_slots = self.slots.is_none() && SlurmAllocation::current().is_none();
        options.setup.protocols.resources.trusted_circles = trusted_circles(&self.trust_circle.unwrap_or_default())?;
        let sandbox_policy = SandboxPolicy {
            applies_to_all: self.confine == Some(true),
            shared: self.share.unwrap_or_default(),
            has_network: self.guest_network == Some(true),
            lends_unsandboxed: self.lend_unconfined == Some(true),
            limits: super::guest_limits::limits(&self.guest_limit.unwrap_or_default(), memory, slots)?,
            default_limits: super::guest_limits::limits(&[], memory, slots)?,
        };
        if options.setup.services.allow_exec {
            options
                .setup
                .services
                .services
                .push(sandboxing_shell(sandbox_policy, &private).map_err(|error| OptionError(error.into()))?);
        }
        if let Some(DurationArg(work)) = self.work {
            let services = &mut options.setup.services.services;
            services.retain(|service| service.offer().name != Query.offer().name);
            services.push(Box::new(SlowQuery(work)));
            services.push(Box::new(SumRange(work)));
        }
        Ok(options.with_peer_info(&masters, team))
    }
}

/// The default for `--grace` set by the systemd unit. Unlike `NODE_GRACE`, it has lower priority than the configuration
/// file.
fn systemd_default_grace() -> Option<DurationArg> {
    std::env::var("MUTIRAO_DEFAULT_GRACE").ok()?.parse().ok()
}

/// Reads a string or a list of strings from TOML.
fn one_or_more<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a string such as \"gpu=2\", or a list of them")]
    enum StringOrList {
        One(String),
        More(Vec<String>),
    }
    Ok(Some(match StringOrList::deserialize(deserializer)? {
        StringOrList::One(text) => vec![text],
        StringOrList::More(texts) => texts,
    }))
}

/// Parses the values of `--has` into the worker's resources. A Slurm allocation supplies any that they omit.
fn parse_resources(values: &[String]) -> Result<WorkerResources, String> {
    let mut resources = WorkerResources::default();
    for text in values.iter().flat_map(|value| value.split([',', ' '])).filter(|text| !text.is_empty()) {
        match text.to_ascii_lowercase().strip_prefix("memory") {
            Some("") => return Err("`memory` has no size; expected one as in memory=16G".to_owned()),
            Some(size) if size.starts_with('=') => {
                resources.memory = parse_memory(&size[1..]).map_err(|expected| format!("memory: {expected}"))?;
            }
            _ => resources.named.add(text)?,
        }
    }
    if let Some(SlurmAllocation { memory, gpus, .. }) = SlurmAllocation::current() {
        if resources.memory == 0 {
            resources.memory = *memory;
        }
        if !gpus.is_empty() && resources.named.all().iter().all(|(name, _)| name.as_str() != "gpu") {
            resources.named.add(&format!("gpu={}", gpus.len()))?;
        }
    }
    check_devices(&resources)?;
    Ok(resources)
}

/// Runs a worker until it is told to stop.
pub(crate) fn run(args: WorkerArgs) -> CliResult {
    run::run_with(args.config.clone(), options(args))
}

/// Merges the options of all sources.
pub(crate) fn options(args: WorkerArgs) -> Result<NodeOptions, OptionError> {
    let file = args.config.as_deref().map(read_file).transpose()?;
    args.or(file.unwrap_or_default()).resolve()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{CommandFactory, Parser};
    use mutirao_builders::{Setup, StatePlace};
    use mutirao_wire::{Dialect, Role};

    use super::*;

    #[derive(Parser)]
    struct WorkerCommandLine {
        #[command(flatten)]
        worker: WorkerArgs,
    }

    fn resolve(line: &str) -> Result<Setup, OptionError> {
        let words = std::iter::once("worker").chain(line.split_whitespace());
        let args = WorkerCommandLine::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}")).worker;
        args.resolve().map(|options| options.setup)
    }

    #[test]
    fn every_option_has_a_matching_environment_variable() {
        let command = WorkerCommandLine::command();
        let mut count = 0;
        for option in command.get_arguments().filter(|arg| arg.get_id() != "help") {
            let name = option.get_long().unwrap().to_uppercase().replace('-', "_");
            assert_eq!(option.get_env().unwrap().to_str().unwrap(), format!("NODE_{name}"));
            count += 1;
        }
        assert_eq!(count, 60);
    }

    #[test]
    fn defaults_are_those_of_the_documentation() {
        let Setup { config, discovery, state, .. } = resolve("").unwrap();
        let worker = config.worker.clone().unwrap();
        assert_eq!(
            (worker.masters.len(), worker.slots, worker.grace),
            (0, worker_defaults().slots, Duration::from_secs(30))
        );
        assert_eq!((config.bind.to_string().as_str(), discovery), ("127.0.0.1:0", Some(5000)));
        assert_eq!(state, StatePlace::Default, "it is found by its name, not by its port");
        assert_eq!(config.role, Role::Worker);
        config.check().unwrap();
    }

    #[test]
    fn only_a_worker_without_master_or_discovery_options_tries_the_default_address() {
        let fallback = |line| resolve(line).unwrap().protocols.fallback.map(|it| it.to_string());
        assert_eq!(["", "--discovery 5001", "--master a:1"].map(fallback), [Some(DEFAULT_NODE.to_owned()), None, None]);
    }

    #[test]
    fn masters_are_tried_in_their_order_and_may_have_a_dialect() {
        let setup = resolve("--master b:2 --master a:1,dialect=2026-1 --slots 3 --grace 1m").unwrap();
        let config = setup.config.worker.unwrap();
        assert_eq!(config.masters.iter().map(ToString::to_string).collect::<Vec<_>>(), ["b:2", "a:1"]);
        assert_eq!((config.slots, config.grace), (3, Duration::from_secs(60)));
        assert_eq!(setup.dialects, [("a:1".parse().unwrap(), Dialect::Gen2026_1)]);
        assert_eq!(setup.discovery, None, "nothing is looked for");
    }

    #[test]
    fn each_bad_setting_is_refused_by_its_name() {
        for (line, what) in [
            ("--slots 0", "--slots is 0; expected 1 to 1024"),
            ("--slots 1025", "--slots is 1025"),
            ("--trust-circle rui@physics", "--trust-circle rui@physics: expected a name"),
            ("--has gpu=0", "--has: `gpu=0` has a bad count"),
            ("--has a,b --has A", "--has: `A` repeats a name"),
            ("--has memory=16", "a number without a unit counts bytes"),
            ("--end-when-idle 0", "--end-when-idle: expected a time above 0"),
            ("--grace 366d", "--grace is 31622400s; expected 0 to 365 days"),
            ("--discovery=false", "no way to find a master"),
            ("--master a:1,dialect=seed --master a:1,dialect=native", "--master a:1: given twice"),
            ("--master a:1,workers=2", "--master a:1: workers=PORT is only for --peer"),
            ("--host 0.0.0.0", "add --insecure"),
            ("--host 0.0.0.0 --insecure --allow-exec", "anybody who reaches this address could run any command"),
            ("--allow-exec-from-anybody", "without --allow-exec"),
            ("--interval 6", "not below --timeout"),
            ("--fresh --ephemeral", "expected only one of them"),
        ] {
            let refusal = resolve(line).err().unwrap().0;
            assert!(refusal.contains(what), "{line}: {refusal}");
        }
        assert!(resolve("--discovery=false --master a:1").is_ok());
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("worker.toml");
        std::fs::write(&file, "master = 'a:1'\nslots = 2\nname = 'w'\n").unwrap();
        let line = WorkerArgs { config: Some(file), slots: Some(3), ..WorkerArgs::default() };
        let Ok(NodeOptions { setup, .. }) = options(line) else { panic!("the options are good") };
        let worker = setup.config.worker.unwrap();
        assert_eq!((worker.slots, worker.masters.len(), setup.name.as_deref()), (3, 1, Some("w")));
    }
}
