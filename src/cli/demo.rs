//! The arguments of `mutirao tool cluster`, `mutirao demo` and `mutirao tool webserver`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::{self, DurationArg, whole_number};
use mutirao_demo::web::{self, WebOptions};
use mutirao_demo::{ClusterOptions, DemoLendingRule, ScheduledKill};
use mutirao_proxy::Algorithm;
use mutirao_wire::InvalidInput;

use super::class::course;
use super::node::run_args::LendingRuleArg;

/// Options of `mutirao demo`.
#[derive(Args, Debug)]
pub(super) struct DemoArgs {
    /// Open the dashboard in a browser instead, and keep the cluster busy until Ctrl-C
    #[arg(long)]
    page: bool,

    /// Run web servers behind a proxy instead, until Ctrl-C
    #[arg(long, conflicts_with_all = ["page", "lending"])]
    web: bool,

    /// Run the same jobs with and without a borrowed worker instead, and compare the times
    #[arg(long, conflicts_with_all = ["page", "web", "lending"])]
    compare: bool,

    /// Lending rule for the final measurement, or for --page
    #[arg(long, value_enum, value_name = "RULE", default_value = "slots")]
    lending: LendingRuleArg,
}

/// Options of `mutirao tool cluster`.
#[derive(Args, Clone, Debug, PartialEq)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct ClusterArgs {
    /// Number of connected masters
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = whole_number::<u32>(1..=9))]
    masters: u32,

    /// Number of workers for each master
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = whole_number::<u32>(1..=50))]
    workers: u32,

    /// Number of jobs for the first master
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = whole_number::<u32>(1..=50_000))]
    jobs: u32,

    /// Duration of each job
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 100, value_parser = whole_number::<u64>(0..=60_000))]
    job_ms: u64,

    /// When the masters borrow, and what they lend
    #[arg(long, value_enum, value_name = "RULE", default_value = "slots")]
    lending: LendingRuleArg,

    /// Kill this node (like kill -9) this long after the jobs are submitted; can be repeated
    #[arg(long, value_name = "NAME@SECONDS")]
    kill: Vec<ScheduledKill>,

    /// Port of the first master; the others use the following ones [default: free ports]
    #[arg(long, value_name = "PORT", value_parser = option_types::parse_port)]
    port: Option<u16>,

    /// Keep the state and the logs of all nodes in this new or empty directory [default: a temporary directory, deleted
    /// at the end]
    #[arg(long, value_name = "DIR", value_parser = super::path::parser())]
    output_dir: Option<PathBuf>,

    /// Stop this long after the jobs are submitted, even if not all have finished
    #[arg(long = "for", value_name = "SECONDS")]
    limit: Option<DurationArg>,

    /// A node that is unresponsive for this long counts as dead; raise it on a busy machine [default: 2]
    #[arg(long, value_name = "SECONDS", value_parser = parse_node_timeout)]
    node_timeout: Option<Duration>,

    #[command(flatten)]
    web: Option<WebArgs>,
}

const EXAMPLES: &str = "\
Examples:
  node tool cluster
  node tool cluster --masters 3 --workers 2 --jobs 500
  node tool cluster --kill m2@2                the lender dies
  node tool cluster --kill w4@1 --kill w1@2    a worker of the lender, and one of m1
  node tool cluster --lending threshold        whole workers move, as in the course
  node tool cluster --jobs 5000 --port 9101    runs long enough for queries:
    node loan ls 127.0.0.1:9101 --follow
    printf '{\"TASK\":\"LOANS\"}\\n' | nc -w 1 127.0.0.1 9101
  node tool cluster --nodes 3 --proxy-port 8080   web servers behind a proxy
  node tool cluster -n 4 -s --command 'python app.py'

Masters are called m1, m2, ..., and workers w1, w2, ...: with --workers 3, m1
has w1 to w3, and m2 has w4 to w6. The output contains the logs of all nodes,
except for successful jobs. Each line has the seconds since the start and the
node; ids are replaced by names. In between, the state of each master is shown
when it has changed. With --output-dir, the complete logs are kept, one file for
each node.

The command exits when all jobs have finished and no loans remain. The exit
code is 0 if all jobs succeeded, otherwise 1. All nodes stop with this command,
even if it is killed.

Web servers run until Ctrl-C, and are replaced if they exit or hang. SIGHUP
restarts them one by one without losing a request.";

/// Any of these options chooses a cluster of web servers.
#[derive(Args, Clone, Debug, PartialEq)]
#[command(next_help_heading = "Web servers behind a proxy, instead of masters and workers")]
#[group(conflicts_with_all = [
    "masters", "workers", "jobs", "job_ms", "lending", "kill", "port", "output_dir", "limit", "node_timeout",
])]
struct WebArgs {
    /// Number of web servers
    #[arg(short, long, value_name = "COUNT", default_value_t = 2, value_parser = whole_number::<u16>(1..=64))]
    nodes: u16,

    /// Port of the first server; the others use the following ones
    #[arg(short, long, value_name = "PORT", default_value_t = 5000, value_parser = whole_number::<u16>(1..=u16::MAX))]
    base_port: u16,

    /// Port of the proxy
    #[arg(short, long, value_name = "PORT", default_value_t = 8000, value_parser = whole_number::<u16>(1..=u16::MAX))]
    proxy_port: u16,

    /// Let the proxy listen on 0.0.0.0 instead of 127.0.0.1
    #[arg(long)]
    public: bool,

    /// How the proxy chooses a server
    #[arg(short, long, value_name = "NAME", default_value = "round_robin")]
    algorithm: Algorithm,

    /// Keep each client with one server, by a cookie
    #[arg(short, long)]
    sticky_sessions: bool,

    /// Shell command of a server, which must listen on $PORT [default: a demo server]
    #[arg(long, value_name = "LINE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    command: Option<String>,

    /// Path for health checks
    #[arg(long, value_name = "PATH", default_value = "/health", value_parser = parse_health_path)]
    health_path: String,

    /// Time between health checks; a server that fails three in a row is replaced
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = parse_duration_arg)]
    health_interval: DurationArg,

    /// Time limit of a health check
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = parse_duration_arg)]
    health_timeout: DurationArg,

    /// Time for a new server to become healthy
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_duration_arg)]
    start_timeout: DurationArg,

    /// Time for running requests to finish, and then for a server to exit
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = parse_duration_arg)]
    grace: DurationArg,
}

fn parse_duration_arg(text: &str) -> Result<DurationArg, InvalidInput> {
    DurationArg::within(Duration::from_millis(50), Duration::from_secs(3600), "50ms to 1h")(text)
}

fn parse_health_path(text: &str) -> Result<String, &'static str> {
    let is_path = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_path.then(|| text.to_owned()).ok_or("expected a path such as /health")
}

const SERVER_EXAMPLES: &str = "\
Examples:
  node tool webserver --port 5001 --server-id blue
    curl '127.0.0.1:5001/?delay=0.5'           answers after half a second";

#[derive(Args, Debug)]
#[command(after_long_help = SERVER_EXAMPLES)]
pub(super) struct DemoServer {
    /// Address to listen on
    #[arg(long, env = "MUTIRAO_HOST", value_name = "IP", default_value = "127.0.0.1")]
    host: std::net::IpAddr,

    /// TCP port; 0 picks a free port
    #[arg(long, env = "PORT", default_value = "5000", value_parser = option_types::parse_port)]
    port: u16,

    /// Name in every response [default: a random one]
    #[arg(long, env = "SERVER_ID", value_name = "NAME")]
    server_id: Option<String>,
}

fn rule(lending: LendingRuleArg) -> DemoLendingRule {
    match lending {
        LendingRuleArg::Slots => DemoLendingRule::Slots,
        LendingRuleArg::Threshold => DemoLendingRule::Threshold,
    }
}

impl DemoArgs {
    pub(super) fn run(self) -> CliResult {
        if self.web {
            return run(&options(WEB_DEMO));
        }
        if self.compare {
            return course::finish(course::generate::compare(options(&[])));
        }
        mutirao_demo::demo(rule(self.lending), self.page)
    }
}

/// The `mutirao tool cluster` options that `mutirao demo --web` is shorthand for.
const WEB_DEMO: &[&str] = &["--nodes", "2"];

/// Parses `typed` as the arguments of another command.
fn options<T: Args>(typed: &[&str]) -> T {
    let matches = T::augment_args(clap::Command::new("demo").no_binary_name(true)).get_matches_from(typed);
    T::from_arg_matches(&matches).expect("the other options have defaults")
}

fn parse_node_timeout(text: &str) -> Result<Duration, &'static str> {
    match text.parse() {
        Ok(DurationArg(timeout)) if (1.0..=600.0).contains(&timeout.as_secs_f64()) => Ok(timeout),
        _ => Err("expected a time from 1 s to 10 minutes, such as 30 or 1m"),
    }
}

impl ClusterArgs {
    fn options(&self) -> ClusterOptions {
        ClusterOptions {
            masters: self.masters,
            workers: self.workers,
            jobs: self.jobs,
            job_ms: self.job_ms,
            rule: rule(self.lending),
            kill: self.kill.clone(),
            port: self.port,
            keep_dir: self.output_dir.clone(),
            limit: self.limit.map(|limit| limit.0),
            timeout: self.node_timeout,
        }
    }
}

impl WebArgs {
    fn options(&self) -> WebOptions {
        let algorithm = self.algorithm.to_possible_value().expect("no algorithm is skipped");
        WebOptions {
            nodes: self.nodes,
            base_port: self.base_port,
            proxy_port: self.proxy_port,
            public: self.public,
            algorithm: algorithm.get_name().to_owned(),
            sticky_sessions: self.sticky_sessions,
            command: self.command.clone(),
            health_path: self.health_path.clone(),
            health_interval: self.health_interval,
            health_timeout: self.health_timeout,
            start_timeout: self.start_timeout,
            grace: self.grace,
        }
    }
}

/// Runs a cluster and prints what happens.
pub(super) fn run(args: &ClusterArgs) -> CliResult {
    match &args.web {
        Some(web) => web.options().run(),
        None => mutirao_demo::run(&args.options()),
    }
}

impl DemoServer {
    pub(super) fn run(self) -> CliResult {
        web::demo_server((self.host, self.port).into(), self.server_id)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser;
    use mutirao_demo::ClusterPlan;

    use super::*;

    #[derive(Parser, Debug)]
    struct ClusterCommandLine {
        #[command(flatten)]
        cluster: ClusterArgs,
    }

    fn parsed(line: &str) -> Result<ClusterArgs, clap::Error> {
        ClusterCommandLine::try_parse_from(["cluster"].into_iter().chain(line.split_whitespace()))
            .map(|line| line.cluster)
    }

    fn refused(line: &str) -> String {
        match parsed(line) {
            Ok(args) => ClusterPlan::new(&args.options()).unwrap_err().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_other_demos_have_all_their_options() {
        assert!(options::<ClusterArgs>(WEB_DEMO).web.is_some());
        assert!(format!("{:?}", options::<course::generate::CompareArgs>(&[])).contains("tasks: 200"));
    }

    #[test]
    fn arguments_have_defaults_and_ranges() {
        let plain = parsed("").unwrap();
        assert_eq!((plain.masters, plain.workers, plain.jobs, plain.job_ms), (2, 3, 200, 100));
        assert_eq!((plain.kill.len(), plain.port, plain.limit), (0, None, None));
        let args = parsed("--kill m2@2 --kill w1@500ms --for 1m --jobs 60").unwrap();
        assert_eq!(args.kill[1], ScheduledKill { name: "w1".to_owned(), after: Duration::from_millis(500) });
        assert_eq!((args.options().limit, args.options().jobs), (Some(Duration::from_secs(60)), 60));
        for bad in
            ["--masters 0", "--masters 10", "--workers 0", "--jobs 0", "--job-ms x", "--for soon", "--port 70000"]
        {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        for (bad, what) in [
            ("--node-timeout 0.5", "from 1 s"),
            ("--kill m1", "NAME@SECONDS"),
            ("--kill @2", "NAME@SECONDS"),
            ("--kill m1@soon", "NAME@SECONDS"),
            ("--kill m3@1", "m1 to m2 or w1 to w6"),
            ("--kill w7@1", "m1 to m2 or w1 to w6"),
            ("--kill w1@1 --kill w1@2", "twice"),
            ("--port 65535", "1 to 65534"),
            ("--port 0", "1 to 65534"),
        ] {
            assert!(refused(bad).contains(what), "{bad}: {}", refused(bad));
        }
    }

    #[test]
    fn every_planned_node_gets_valid_options() {
        for line in ["", "--masters 1 --workers 1", "--masters 5 --lending threshold", "--masters 9"] {
            let mut plan = ClusterPlan::new(&parsed(&format!("--port 9101 {line}")).unwrap().options()).unwrap();
            plan.choose_ports().unwrap();
            for who in plan.nodes() {
                let words = plan.options(who, Path::new("/tmp/x"));
                let text = words.join(" ");
                crate::cli::tests::parsed(&format!("node {text}")).unwrap_or_else(|error| panic!("{text}: {error}"));
                assert!(text.contains(&format!("--data-dir /tmp/x/{}", plan.name(who))), "{text}");
                assert_eq!(
                    text.matches("--peer").count(),
                    if plan.is_master(who) { plan.masters().count() - 1 } else { 0 }
                );
            }
        }
    }
}
