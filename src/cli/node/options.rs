//! Resolves a node's options by applying defaults and checking them for consistency.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_builders::{Setup, StatePlace};
use mutirao_cli_support::option_types::{DurationArg, PeerArg, PeerListArg, SupervisorArg};
use mutirao_cli_support::options::{OptionError, check};
use mutirao_group::AgreementConfig;
use mutirao_loans::slots::{LendingRule, SlotConfig};
use mutirao_loans::whole::{Lend, LoanConfig};
use mutirao_mqtt::MqttOptions;
use mutirao_runtime::{ReportOptions, Security};
use mutirao_service::{ExecutorConfig, System};
use mutirao_state_machine::{Config, LoadConfig, PeerHint, QueueConfig, WorkerConfig};
use mutirao_transport::Certificates;
use mutirao_wire::{Address, Dialect, Durability, Permille, Role};

use super::neighbours;
use super::run_args::{LendTo, LendingRuleArg};
pub(crate) use super::run_args::{LogLevelArg, OutputArg, RunArgs, complete};
use crate::cli::class::course::team::Team;

/// Shortest and longest `--interval`.
const INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(3600));
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const MAX_HOLD: Duration = Duration::from_secs(3600);
const MAX_CAPACITY: u64 = 1_000_000_000;

/// All options of a node, with defaults filled in and checked against each other.
pub(crate) struct NodeOptions {
    /// The node's configuration, except for the TLS settings of `--supervisor`.
    pub(crate) setup: Setup,
    /// Whether other machines can use the node without authentication, which requires `--insecure`.
    pub(crate) open: bool,
    /// Whether only the basic options of the course's first assignment (sprint) are set. The node then answers
    /// heartbeats from other machines, even though it listens on loopback.
    pub(crate) is_first_sprint: bool,
    /// The course supervisor that this master reports to.
    pub(crate) supervisor: Option<SupervisorArg>,
    /// File with CA certificates for the supervisor, in addition to those of the system.
    pub(crate) supervisor_ca: Option<PathBuf>,
    /// The options of the MQTT bridge.
    pub(crate) mqtt: Option<MqttOptions>,
    /// The limits after which a worker stops by itself.
    pub(crate) lifetime: Option<mutirao_core::LifetimeLimits>,
    /// The paths of the team manifests that were read.
    pub(crate) manifests: Vec<PathBuf>,
    pub(crate) log_level: LogLevelArg,
    pub(crate) output: OutputArg,
}

impl NodeOptions {
    /// Applies the defaults for a master, or for `worker` if given, and validates the options individually and in
    /// combination.
    pub(crate) fn resolve(mut args: RunArgs, worker: Option<WorkerConfig>) -> Result<NodeOptions, OptionError> {
        let team = if worker.is_none() { Team::for_master(&mut args)? } else { Team::default() };
        let is_first_sprint = super::remote_peers::is_first_sprint(&args);
        let default = Config::default();
        let host = args.host.map_or(default.bind.ip(), |host| host.0);
        let bind = SocketAddr::new(host, args.port.unwrap_or(default.bind.port()));
        let security = args.shared.clone().security()?;
        let redis = args.shared.redis()?;
        let needs_tokens = security.secret.is_some() || security.token.is_some();
        crate::cli::originals::check_variables(worker.is_some(), needs_tokens)?;
        let exposed = !host.to_canonical().is_loopback() && !needs_tokens;
        let needs_certificates = security.certificates.as_ref().is_some_and(Certificates::authenticates_clients);
        let open = exposed && !needs_certificates;
        let mqtt = MqttOptions::from_raw(&mqtt_options(&args), needs_tokens || needs_certificates)?;
        let checks_accounts = !exposed && !needs_tokens && !needs_certificates;
        check(!(checks_accounts && mqtt.as_ref().is_some_and(MqttOptions::allows_commands)), || {
            "--mqtt-method allows commands, but without a secret a master takes commands only from its own account, \
             and a broker does not say who has published; add --secret-file"
                .to_owned()
        })?;
        check(!open || args.insecure == Some(true), || {
            format!(
                "--host {host}: other machines can reach this address, and the node does not authenticate clients; add \
                 --insecure if you trust everybody on this network, protect it with --secret-file, or use 127.0.0.1"
            )
        })?;

        let allow_exec = args.allow_exec == Some(true);
        check(!(open && allow_exec), || {
            format!(
                "--allow-exec with --insecure on --host {host}: anybody who reaches this address could run any command as \
                 this user, because the node does not authenticate clients; add --secret-file, or use 127.0.0.1"
            )
        })?;

        check(!(exposed && allow_exec), || {
            format!("--allow-exec on --host {host} needs --secret-file, even with TLS")
        })?;

        let interval = args.interval.map_or(default.interval, |duration| duration.0);
        let timeout = args.timeout.map_or(default.timeout, |duration| duration.0);
        let range = INTERVAL_RANGE.0..=INTERVAL_RANGE.1;
        check(range.contains(&interval), || format!("--interval {}: expected 10 ms to 1 h", DurationArg(interval)))?;
        check(timeout <= MAX_TIMEOUT, || format!("--timeout {}: expected at most 24 h", DurationArg(timeout)))?;
        check(interval < timeout, || {
            format!(
                "--interval {} is not below --timeout {}; expected a shorter interval, such as a third of the \
                 timeout, so that a peer can answer in time",
                DurationArg(interval),
                DurationArg(timeout)
            )
        })?;
        let forget_owner = args.forget_owner.map_or(Duration::from_secs(60).max(timeout * 2), |duration| duration.0);
        check(forget_owner > timeout && forget_owner <= Duration::from_secs(48 * 3600), || {
            let given = DurationArg(forget_owner);
            let timeout = DurationArg(timeout);
            format!("--forget-owner {given}: expected more than --timeout {timeout}, at most 48 h")
        })?;
        let forget = args.forget.map_or(Duration::from_secs(600).max(timeout * 2), |duration| duration.0);
        check(forget > timeout, || {
            format!(
                "--forget {} is not above --timeout {}; expected a longer time",
                DurationArg(forget),
                DurationArg(timeout)
            )
        })?;

        let election = args.election.map_or(AgreementConfig::default().election, |duration| duration.0);
        let agreement = AgreementConfig { expect: args.expect, heartbeat: election / 5, election };
        agreement.check().map_err(|error| OptionError(format!("--{error}")))?;

        let loans = loan_config(&args)?;
        let slots = slot_config(&args);
        let capacity = args.capacity.unwrap_or(100);
        check((1..=MAX_CAPACITY).contains(&capacity), || {
            format!("--capacity {capacity}: expected 1 to {MAX_CAPACITY} jobs")
        })?;
        let release = args.release.unwrap_or((capacity * 60 / 100).max(1));
        check((1..=capacity).contains(&release), || {
            format!("--release {release}: expected 1 to --capacity {capacity} jobs")
        })?;
        let hold = args.hold.map_or(Duration::from_secs(2), |duration| duration.0);
        check(hold <= MAX_HOLD, || format!("--hold {}: expected at most 1 h", DurationArg(hold)))?;
        let cpu_threshold = args.cpu_threshold.map_or(Permille::new(700), |percent| percent.0);

        let fresh = args.fresh == Some(true);
        let ephemeral = args.ephemeral == Some(true);
        check(!(fresh && ephemeral), || {
            "--fresh discards the stored state and --ephemeral ignores it; expected only one of them".to_owned()
        })?;
        let state = match (ephemeral, args.data_dir.clone()) {
            (true, _) => StatePlace::Memory,
            (false, Some(dir)) => StatePlace::Under(dir),
            // A master's stored state is found by its port, and port 0 gives a new port at each start, so keep the
            // state in memory. A worker's state is found by name instead.
            (false, None) if bind.port() == 0 && worker.is_none() => StatePlace::Memory,
            (false, None) => StatePlace::Default,
        };

        let mut queue = queue_config(&args)?;
        if state == StatePlace::Memory {
            check(args.durability.is_none_or(|durable| durable.0 == Durability::Memory), || {
                format!(
                    "--durability {} needs a disk, but nothing is stored with --ephemeral, or with --port 0 without \
                     --data-dir; expected --durability memory, or a directory for the state",
                    queue.durability.as_str()
                )
            })?;
            queue.durability = Durability::Memory;
        }

        let reporting = ReportOptions {
            path: args.supervisor.as_ref().and_then(|supervisor| supervisor.path.clone()),
            name: args.supervisor_name.as_ref().and_then(|name| mutirao_wire::ServerId::new(name.0.as_str())),
        };
        check(reporting.name.is_none() || args.supervisor.is_some(), || {
            "--supervisor-name needs --supervisor".to_owned()
        })?;
        if let Some(path) = &args.supervisor_ca {
            let needs = "is only for a supervisor over TLS; expected --supervisor tls://HOST:PORT";
            let tls = args.supervisor.as_ref().is_some_and(|supervisor| supervisor.tls);
            check(tls, || format!("--supervisor-ca {} {needs}", path.display()))?;
        }

        let peers = merge_peers("--peer", args.peer.unwrap_or_default())?;
        let named = args.neighbour.as_deref().unwrap_or_default();
        let (neighbours, logins) = neighbours::read(named, &peers, security.certificates.as_ref())?;
        let hint = |peer: &PeerArg| PeerHint { older: peer.dialect == Some(Dialect::Gen2025_2), workers: peer.workers };
        let hints = peers.iter().map(|peer| (peer.address.clone(), hint(peer)));
        let log_level = args.log_level.unwrap_or(LogLevelArg::Info);
        let output = args.output.unwrap_or(OutputArg::Auto);
        let config = Config {
            interval,
            timeout,
            peers: peers.iter().map(|peer| peer.address.clone()).collect(),
            hints: hints.filter(|(_, hint)| *hint != PeerHint::default()).collect(),
            bind,
            advertise: args
                .advertise
                .map(|advertised| Address { host: advertised.host, port: advertised.port.unwrap_or(0) }),
            role: if worker.is_some() { Role::Worker } else { Role::Master },
            group: args.group.map_or_else(|| "default".to_owned(), |label| label.0),
            forget,
            forget_owner,
            supervisor: args.supervisor.as_ref().map(|supervisor| supervisor.address.clone()),
            load: LoadConfig { capacity, release, hold, cpu_threshold },
            queue,
            // Only emit events for ended jobs if they will be shown: in JSON output, or at log level `debug` and above.
            tell_ends: output == OutputArg::Json || log_level >= LogLevelArg::Debug,
            commands_for_anybody: false,
            worker,
        };
        let mut services = ExecutorConfig { directory: args.services, allow_exec, ..ExecutorConfig::default() };
        if config.worker.is_none() {
            // A master only offers the system service, because its workers run the jobs.
            services.services = vec![Box::new(System::new())];
        }
        let mut setup = Setup {
            name: args.name.map(|label| label.0),
            state,
            fresh,
            agreement,
            stop_grace: args.grace.map_or(Duration::ZERO, |duration| duration.0),
            loans,
            discovery: args.discovery.and_then(|discovery| discovery.0),
            security: Security {
                no_udp: args.no_udp == Some(true),
                max_file_bytes: args.max_file_bytes.map(|bytes| bytes.0),
                max_cache_bytes: args.max_cache_bytes.map(|bytes| bytes.0),
                copies: args.copies,
                ..security
            },
            redis,
            ..Setup::new(config, services)
        };
        setup.protocols.tag = Some(args.shared.tag.map(|label| label.0).unwrap_or_default());
        setup.protocols.on_event = args.on_event.filter(|command| !command.trim().is_empty());
        setup.protocols.reporting = reporting;
        setup.protocols.is_insecure = args.insecure == Some(true);
        setup.protocols.slots = SlotConfig { neighbours, ..slots };
        setup.protocols.neighbour_logins = logins;
        setup.check().map_err(|error| OptionError(error.to_string()))?;
        let RunArgs { supervisor, supervisor_ca, .. } = args;
        let options = NodeOptions {
            setup,
            open,
            is_first_sprint,
            supervisor,
            supervisor_ca,
            mqtt,
            lifetime: None,
            manifests: Vec::new(),
            log_level,
            output,
        };
        Ok(options.with_peer_info(&peers, team))
    }

    /// Adds the dialects given in `--peer`, and the settings read from the course teams' manifests.
    pub(crate) fn with_peer_info(mut self, peers: &[PeerArg], team: Team) -> NodeOptions {
        self.setup.dialects = peers.iter().filter_map(|peer| Some((peer.address.clone(), peer.dialect?))).collect();
        let course_peers = peers.iter().filter(|peer| peer.speaks_course).map(|peer| peer.address.clone()).collect();
        self.setup.protocols.course = team.settings;
        self.setup.protocols.course.course_addresses = course_peers;
        NodeOptions { manifests: team.files, ..self }
    }

    /// Fills in the listening port if the advertised address has none.
    pub(crate) fn set_bound_port(&mut self, port: u16) {
        let advertised = self.setup.config.advertise.as_mut().filter(|address| address.port == 0);
        if let Some(address) = advertised {
            address.port = port;
        }
    }
}

/// Options for lending and borrowing. The core checks their ranges.
fn loan_config(args: &RunArgs) -> Result<LoanConfig, OptionError> {
    let default = LoanConfig::default();
    let duration = |given: Option<DurationArg>, default: Duration| given.map_or(default, |duration| duration.0);
    let loans = LoanConfig {
        lend: match args.lend.unwrap_or(LendTo::Everyone) {
            LendTo::Everyone => Lend::Everyone,
            LendTo::Group => Lend::Group,
            LendTo::Nobody => Lend::Nobody,
        },
        keep: args.keep.unwrap_or(default.keep),
        cap: args.cap,
        cooldown: duration(args.cooldown, default.cooldown),
        lease: duration(args.lease, default.lease),
        grace: duration(args.grace, default.grace),
        match_timeout: duration(args.match_timeout, default.match_timeout),
        ..default
    };
    loans.check().map_err(|error| OptionError(format!("--{error}")))?;
    Ok(loans)
}

/// Builds the slot lending configuration. It records which options were set explicitly, because some defaults only
/// apply to whole-worker loans.
fn slot_config(args: &RunArgs) -> SlotConfig {
    SlotConfig {
        rule: args.lending.map(|rule| match rule {
            LendingRuleArg::Slots => LendingRule::Slots,
            LendingRuleArg::Threshold => LendingRule::Threshold,
        }),
        sets_threshold: args.capacity.is_some() || args.release.is_some() || args.hold.is_some(),
        sets_keep: args.keep.is_some(),
        sets_cooldown: args.cooldown.is_some(),
        neighbours: Vec::new(),
        locale: mutirao_service::locale::current_variables(),
        has_common_locale: mutirao_service::locale::is_in_lab(),
    }
}

/// Options for the queue of a master. The core checks their ranges.
fn queue_config(args: &RunArgs) -> Result<QueueConfig, OptionError> {
    let default = QueueConfig::default();
    let duration = |given: Option<DurationArg>, default: Duration| given.map_or(default, |duration| duration.0);
    let queue = QueueConfig {
        durability: args.durability.map_or(default.durability, |durable| durable.0),
        max_jobs: args.max_jobs.unwrap_or(default.max_jobs),
        max_bytes: args.max_bytes.map_or(default.max_bytes, |bytes| bytes.0),
        attempts: args.attempts.unwrap_or(default.attempts),
        job_timeout: duration(args.job_timeout.map(|limit| limit.0), default.job_timeout),
        retry_pause: duration(args.retry_pause, default.retry_pause),
        keep_results: args.keep_results.unwrap_or(default.keep_results),
        keep_for: duration(args.keep_for, default.keep_for),
    };
    queue.check().map_err(|error| OptionError(format!("--{error}")))?;
    Ok(queue)
}

/// Merges all `--peer` values, so that each address occurs once. Different dialects or worker ports for one address are
/// an error.
pub(crate) fn merge_peers(option: &str, values: Vec<PeerListArg>) -> Result<Vec<PeerArg>, OptionError> {
    let mut peers: Vec<PeerArg> = Vec::new();
    for peer in values.into_iter().flat_map(|value| value.0) {
        match peers.iter_mut().find(|known| known.address == peer.address) {
            None => peers.push(peer),
            Some(known) => {
                known.dialect = known.dialect.or(peer.dialect);
                known.speaks_course |= peer.speaks_course;
                let agree = peer.dialect.is_none() || known.dialect == peer.dialect;
                check(agree && !(known.speaks_course && known.dialect.is_some()), || {
                    format!("{option} {}: given twice with different dialects; expected one", peer.address)
                })?;
                check(known.workers.is_none() || peer.workers.is_none() || known.workers == peer.workers, || {
                    format!("{option} {}: given twice with different ports for workers; expected one", peer.address)
                })?;
                known.workers = known.workers.or(peer.workers);
            }
        }
    }
    Ok(peers)
}

fn mqtt_options(args: &RunArgs) -> mutirao_mqtt::RawMqttOptions {
    mutirao_mqtt::RawMqttOptions {
        url: args.mqtt.clone(),
        password_file: args.mqtt_password_file.clone(),
        ca: args.mqtt_ca.clone(),
        cert: args.mqtt_cert.clone(),
        key: args.mqtt_key.clone(),
        topic: args.mqtt_topic.clone(),
        discovery: args.mqtt_discovery.clone(),
        method: args.mqtt_method.clone(),
        switches: args.mqtt_switches,
        forget: args.mqtt_forget.map(|duration| duration.0),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct MasterCommandLine {
        #[command(flatten)]
        run: RunArgs,
    }

    fn resolved(line: &str) -> Result<NodeOptions, OptionError> {
        let words = std::iter::once("node").chain(line.split_whitespace());
        NodeOptions::resolve(
            MasterCommandLine::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}")).run,
            None,
        )
    }

    fn resolve(line: &str) -> Result<Setup, OptionError> {
        resolved(line).map(|options| options.setup)
    }

    fn refusal(line: &str) -> String {
        resolve(line).err().unwrap().0
    }

    #[test]
    fn a_negative_number_is_a_bad_value_and_not_an_unknown_option() {
        for option in [
            "port",
            "interval",
            "timeout",
            "forget",
            "forget-owner",
            "keep",
            "cap",
            "cooldown",
            "lease",
            "match-timeout",
            "grace",
            "expect",
            "election",
            "capacity",
            "release",
            "hold",
            "cpu-threshold",
            "max-jobs",
            "max-bytes",
            "attempts",
            "job-timeout",
            "retry-pause",
            "keep-results",
            "keep-for",
            "discovery",
        ] {
            let error = MasterCommandLine::try_parse_from(["node", &format!("--{option}"), "-1"])
                .map(|_| ())
                .unwrap_err()
                .to_string();
            assert!(error.contains("invalid value '-1'") && error.contains("expected"), "--{option}: {error}");
        }
    }

    #[test]
    fn defaults_are_those_of_the_documentation() {
        let NodeOptions { setup, open, .. } = resolved("").unwrap();
        let config = &setup.config;
        assert_eq!(config.bind, "127.0.0.1:9101".parse().unwrap());
        assert_eq!((config.interval, config.timeout), (Duration::from_secs(2), Duration::from_secs(6)));
        assert_eq!((config.load.capacity, config.load.release), (100, 60));
        assert_eq!((config.load.hold, config.load.cpu_threshold), (Duration::from_secs(2), Permille::new(700)));
        assert_eq!((config.forget, config.group.as_str()), (Duration::from_secs(600), "default"));
        assert_eq!((&setup.state, setup.fresh, open), (&StatePlace::Default, false, false));
        assert_eq!((&setup.services.directory, setup.services.allow_exec, setup.discovery), (&None, false, None));
        assert_eq!((&config.queue, config.role, &config.worker), (&QueueConfig::default(), Role::Master, &None));
    }

    #[test]
    fn each_bad_setting_is_refused_by_its_name() {
        for (line, what) in [
            ("--interval 6", "--interval 6 s is not below --timeout 6 s"),
            ("--interval 2 --timeout 1", "--interval 2 s is not below --timeout 1 s"),
            ("--interval 1ms", "--interval 0.001 s: expected 10 ms to 1 h"),
            ("--interval 2h --timeout 3h", "expected 10 ms to 1 h"),
            ("--timeout 25h", "--timeout 90000 s: expected at most 24 h"),
            ("--forget 6", "--forget 6 s is not above --timeout 6 s"),
            ("--forget-owner 6", "--forget-owner 6 s: expected more than --timeout 6 s, at most 48 h"),
            ("--forget-owner 49h", "--forget-owner 176400 s: expected more than"),
            ("--capacity 0", "--capacity 0: expected 1 to"),
            ("--release 101", "--release 101: expected 1 to --capacity 100"),
            ("--release 0", "--release 0: expected"),
            ("--hold 2h", "--hold 7200 s: expected at most 1 h"),
            ("--fresh --ephemeral", "expected only one of them"),
            ("--ephemeral --durability os", "--durability os needs a disk"),
            ("--port 0 --durability fsync", "--durability fsync needs a disk"),
            ("--max-jobs 0", "--max-jobs is 0; expected 1 to"),
            ("--max-bytes 1K", "--max-bytes is 1024; expected 65536 to"),
            ("--attempts 101", "--attempts is 101; expected 1 to 100"),
            ("--job-timeout 366d", "--job-timeout is 31622400s; expected 1 ms to 365 days"),
            ("--retry-pause 6m", "--retry-pause is 360s; expected 0 to 5 min"),
            ("--keep-for 0", "--keep-for is 0ns; expected 1 s to 365 days"),
            ("--supervisor a:8000 --supervisor-ca f", "--supervisor-ca f is only for a supervisor over TLS"),
            ("--supervisor-ca f", "expected --supervisor tls://HOST:PORT"),
            ("--host 0.0.0.0 --insecure --allow-exec", "anybody who reaches this address could run any command"),
            ("--host 0.0.0.0", "add --insecure"),
            ("--host 192.168.1.7 --insecure=false", "add --insecure"),
            ("--peer a:1,dialect=seed --peer a:1,dialect=2025-2", "different dialects"),
            ("--peer a:1,workers=2 --peer a:1,workers=3", "different ports for workers"),
        ] {
            let refusal = refusal(line);
            assert!(refusal.contains(what), "{line}: {refusal}");
        }
    }

    #[test]
    fn queue_options_are_applied() {
        let line = "--durability os --max-jobs 5 --max-bytes 2G --attempts 7 --job-timeout 1m --retry-pause 0 \
                    --keep-results 0 --keep-for 1h";
        let queue = resolve(line).unwrap().config.queue;
        let expected = QueueConfig {
            durability: Durability::Os,
            max_jobs: 5,
            max_bytes: 2 << 30,
            attempts: 7,
            job_timeout: Duration::from_secs(60),
            retry_pause: Duration::ZERO,
            keep_results: 0,
            keep_for: Duration::from_secs(3600),
        };
        assert_eq!(queue, expected);
    }

    #[test]
    fn a_master_has_a_limit_for_its_cache_of_files() {
        assert_eq!(resolve("--max-cache-bytes 2M").unwrap().security.max_cache_bytes, Some(2 << 20));
    }

    #[test]
    fn discovery_is_off_or_uses_a_port_that_defaults_to_5000() {
        let port = |line: &str| resolve(line).unwrap().discovery;
        assert_eq!(port("--discovery"), Some(5000));
        assert_eq!(port("--discovery --port 1"), Some(5000));
        assert_eq!(port("--discovery 6000"), Some(6000));
        assert_eq!(port("--discovery=false"), None);
    }

    #[test]
    fn there_is_no_supervisor_by_default() {
        let supervisor = |line: &str| resolve(line).map(|setup| setup.config.supervisor);
        assert_eq!(supervisor(""), Ok(None));
        assert_eq!(supervisor("--supervisor lab:8000"), Ok(Some("lab:8000".parse().unwrap())));
        assert_eq!(supervisor("--supervisor tls://lab:1 --supervisor-ca f"), Ok(Some("lab:1".parse().unwrap())));
    }

    #[test]
    fn commands_may_be_allowed_on_loopback() {
        assert!(resolve("--allow-exec").unwrap().services.allow_exec);
        assert!(resolve("--allow-exec --insecure").unwrap().services.allow_exec, "the address is not open");
        assert!(!resolve("--host 0.0.0.0 --insecure --allow-exec=false").unwrap().services.allow_exec);
    }

    #[test]
    fn parse_errors_say_what_was_expected() {
        for (line, what) in [
            (["--peer", "127.0.0.1"], "has no port"),
            (["--interval", "soon"], "expected seconds"),
            (["--host", "lab"], "or localhost"),
            (["--cpu-threshold", "101"], "0 to 100"),
            (["--port", "70000"], "expected a port from 0 to 65535"),
            (["--port", "x"], "expected a port from 0 to 65535"),
            (["--capacity", "many"], "expected a whole number of jobs"),
            (["--name", "a\tb"], "control characters"),
            (["--durability", "often"], "expected fsync, os or memory"),
            (["--max-bytes", "2X"], "expected bytes"),
            (["--attempts", "few"], "expected a whole number"),
            (["--supervisor", "ftp://a:80"], "tls://HOST:PORT"),
            (["--discovery", "0"], "expected a UDP port from 1 to 65535"),
            (["--intervall", "2"], "--interval"),
        ] {
            let error = MasterCommandLine::try_parse_from(["node"].into_iter().chain(line)).map(|_| ()).unwrap_err();
            assert_eq!(error.exit_code(), i32::from(crate::cli::exit::USAGE));
            assert!(error.to_string().contains(what), "{line:?}: {error}");
        }
    }

    #[test]
    fn only_a_public_address_requires_insecure() {
        assert!(resolved("--host 0.0.0.0 --insecure").unwrap().open);
        for host in ["127.0.0.2", "::1", "localhost", "::ffff:127.0.0.1"] {
            assert!(!resolved(&format!("--host {host}")).unwrap().open, "{host}");
        }
    }

    #[test]
    fn a_random_port_keeps_no_state_without_a_data_directory() {
        assert_eq!(resolve("--port 0").unwrap().state, StatePlace::Memory);
        assert_eq!(resolve("--port 0 --data-dir d").unwrap().state, StatePlace::Under("d".into()));
        assert_eq!(resolve("--ephemeral --data-dir d").unwrap().state, StatePlace::Memory);
    }

    #[test]
    fn jobs_are_as_durable_as_the_state_that_holds_them() {
        let durability = |line: &str| resolve(line).unwrap().config.queue.durability;
        assert_eq!(durability(""), Durability::Fsync);
        assert_eq!(durability("--port 0 --data-dir d"), Durability::Fsync);
        assert_eq!(durability("--port 0"), Durability::Memory);
        assert_eq!(durability("--ephemeral --durability memory"), Durability::Memory);
    }

    #[test]
    fn an_advertised_host_without_port_takes_the_bound_one() {
        let advertised = |line: &str| {
            let mut options = resolved(line).unwrap();
            options.set_bound_port(4000);
            options.setup.config.advertise.map(|address| address.to_string())
        };
        assert_eq!(advertised("--port 0 --advertise lab").as_deref(), Some("lab:4000"));
        assert_eq!(advertised("--advertise lab:7").as_deref(), Some("lab:7"));
        assert_eq!(advertised(""), None);
    }

    #[test]
    fn a_peer_named_twice_is_listed_once() {
        let setup = resolve("--peer a:1 --peer b:2,dialect=seed --peer a:1,dialect=native").unwrap();
        assert_eq!(setup.config.peers.len(), 2);
        assert_eq!(setup.dialects[0], ("a:1".parse().unwrap(), Dialect::Native));
    }

    #[test]
    fn release_follows_capacity_and_forget_follows_timeout() {
        assert_eq!(resolve("--capacity 1").unwrap().config.load.release, 1);
        assert_eq!(resolve("--capacity 50").unwrap().config.load.release, 30);
        assert_eq!(resolve("--timeout 1h").unwrap().config.forget, Duration::from_secs(7200));
        assert_eq!(resolve("--timeout 1h").unwrap().config.forget_owner, Duration::from_secs(7200));
        assert_eq!(resolve("").unwrap().config.forget_owner, Duration::from_secs(60));
    }

    #[test]
    fn the_source_with_higher_priority_wins_for_each_option() {
        let args = |line: &str| MasterCommandLine::try_parse_from(line.split_whitespace()).unwrap().run;
        let upper = args("node --port 1 --ephemeral=false --peer a:1");
        let lower = args("node --port 2 --ephemeral --peer b:2 --interval 1");
        let merged = upper.or(lower);
        assert_eq!(
            (merged.port, merged.ephemeral, merged.interval),
            (Some(1), Some(false), Some("1".parse().unwrap()))
        );
        assert_eq!(merged.peer.unwrap()[0].0[0].address.to_string(), "a:1");
    }
}
