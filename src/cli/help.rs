//! `node help`, `completions` and `man`, which are generated from the parser's definitions; the texts that surround the
//! options in `-h`, `--help` and the man page; and the two names of the program.

use std::ffi::OsString;

use clap::{Args, Command, Subcommand};
use clap_complete::Shell;
use mutirao_command::ProgramName;

use super::exit;
use super::node::options::RunArgs;
use super::output::command_output::print;

const EXAMPLES: &str = "\
Examples:
  node help
  node help submit
  node help lease ls
  node help options";

/// The commands that describe the program.
#[derive(Debug, Subcommand)]
pub(super) enum HelpCommand {
    /// Show help for a command, or the options of a master
    #[command(after_long_help = EXAMPLES)]
    Help {
        /// A command such as submit, or `options` for the options of a master [default: an overview]
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
    /// Print shell completions
    Completions {
        /// The shell
        shell: Shell,

        /// Program name to use [default: the name that was typed]
        #[arg(long = "as", value_name = "NAME")]
        name: Option<ProgramName>,
    },
    /// Print the man page
    Man {
        /// Subcommand to describe [default: the program itself]
        subcommand: Option<String>,

        /// Program name to use [default: the name that was typed]
        #[arg(long = "as", value_name = "NAME")]
        name: Option<ProgramName>,
    },
}

/// Prints the description for the program name `called`, or for the one that `--as` names.
pub(super) fn run(command: HelpCommand, called: ProgramName) -> u8 {
    match command {
        HelpCommand::Help { topic } => help(&topic, called),
        HelpCommand::Completions { shell, name } => {
            let (name, mut script) = (name.unwrap_or(called), Vec::new());
            clap_complete::generate(shell, &mut super::command(name), name.as_str(), &mut script);
            print(&script, exit::OK)
        }
        HelpCommand::Man { subcommand, name } => page(subcommand.as_deref(), super::command(name.unwrap_or(called)))
            .map_or_else(|unknown| exit::error(exit::USAGE, unknown), |page| print(&page, exit::OK)),
    }
}

/// Prints the `--help` of a command, the options of a master, or the overview.
fn help(topic: &[String], called: ProgramName) -> u8 {
    let topic: Vec<&str> = topic.iter().map(String::as_str).collect();
    if topic == ["options"] {
        let printed = options(called).print_help();
        return if printed.is_ok() { exit::OK } else { exit::FAILURE };
    }
    let help = if topic.is_empty() { "-h" } else { "--help" };
    let line = [&[called.as_str()], &topic[..], &[help]].concat();
    // The parser reports a request for help as an error that holds the text.
    super::parse(called, line.into_iter().map(OsString::from))
        .map_or_else(|error| super::print_parser_message(&error), |_| exit::USAGE)
}

/// Only the options of a master, without the commands.
fn options(name: ProgramName) -> Command {
    let name = name.as_str();
    RunArgs::augment_args(Command::new(name))
        .about("Options of a master")
        .disable_help_flag(true)
        // The text below explains the names of the variables once for all options.
        .mut_args(|option| option.hide_env(true))
        .override_usage(format!("{name} [OPTIONS]"))
        .after_help(format!(
            "Each option can also be set by an environment variable (NODE_PORT for --port), or\n\
             by a key in the file from --config. {name} --help has examples."
        ))
}

/// Output of `-h`: all commands on one screen.
pub(super) fn short(name: ProgramName) -> String {
    let name = name.as_str();
    format!(
        "\
Usage: {name} [OPTIONS] starts a master; {name} COMMAND does one of these:

Start  demo      guided tour with a cluster on this machine
       cluster   run a whole cluster on this machine, for jobs or for the web
       worker    start a worker, which runs the jobs of a master
       elect     run a command on one machine at a time: locks and schedules
Jobs   submit, each, result, call          run jobs or calls, show their results
       batch, queue, cancel, bury, kick    follow, limit, stop or retry jobs
Serve  run, ps, logs, scale, stop, apply   keep services running on the workers
Show   top, status, jobs, workers, loans   the state of the cluster or a node
       members, lease, why, history        the group; reasons; what has happened
       nodes, resolve, doctor              find nodes; check the network
Values publish, read, watch, keys          share values between all masters
Group  set, get, drain, resume, release    settings; maintenance; end a loan
       join, leave, remove, lead, recover  change the members or the leader
Admin  secret, token, cert, backup, restore  protect and save a cluster
Web    proxy, backend, export, webserver   balance HTTP requests over servers
Class  check, partner, manifest, generate, compare, collector, supervisor
Other  send, listen, replay, load, simulate, completions, man

Example: {name} --port 9101 --peer 127.0.0.1:9102
{name} help COMMAND   arguments, options and examples of a command
{name} help options   options of a master
{name} --help         all of this, with more examples
"
    )
}

/// Part of `--help` before the options.
pub(super) fn long_about() -> &'static str {
    "A master of mutirão: it accepts jobs, distributes them to its workers, and monitors its peers. It keeps a registry \
     of the state, round-trip time and load of each peer. It listens on one TCP port, and clients can query it with lines \
     of JSON.\n\n\
     Without a subcommand, a master runs until Ctrl-C or SIGTERM, and tells its peers that it leaves. A second Ctrl-C ends \
     it at once."
}

/// Part of `--help` after the options.
pub(super) fn after(name: ProgramName) -> String {
    let name = name.as_str();
    let codes: String = exit::TABLE.iter().map(|(code, meaning)| format!("  {code:>3}  {meaning}\n")).collect();
    format!(
        "\
Examples:
  A cluster on this machine, first as a guided tour, then with full logs:
    {name} demo
    {name} cluster --kill m2@2

  Two masters in separate terminals. If you stop one with Ctrl-C, the other
  shows LEFT; if you kill it, TIMEOUT. After a restart it is ALIVE again, with
  the same id:
    {name} --port 9101 --peer 127.0.0.1:9102
    {name} --port 9102 --peer 127.0.0.1:9101

  Query one of them from a third terminal:
    printf '{{\"TASK\":\"HEARTBEAT\"}}\\n' | nc 127.0.0.1 9101
    {name} send 127.0.0.1:9101 LOAD
    {name} send --follow 127.0.0.1:9101 EVENTS
    {name} status 127.0.0.1:9101

  A master, a worker and some jobs. Without --copies 2, the only copy of a job
  is on the disk of the master that accepted it:
    {name} --port 9101
    {name} worker --master 127.0.0.1:9101 --allow-exec
    {name} submit --wait primes.count '{{\"n\":100000}}'
    {name} submit --wait shell.run -- uname -a
    {name} submit --file jobs.ndjson
    {name} jobs
    {name} workers
    {name} call 127.0.0.1:9101 system.info

  Run a command for each line, retry everything that failed, and collect the
  outputs and exit codes:
    ls *.jpg | {name} each --batch photos 'convert {{}} -resize 50% small/{{}}'
    {name} batch retry photos --failed
    {name} batch results photos --dir out

  See what a job ran, when, and why it waited or failed:
    {name} jobs --list
    {name} why 3fa9c1d2-7-42

  Process a photo or a data set of up to 1 GiB:
    {name} submit resize.run --input photo.jpg --output small.jpg

  A command that runs on only one machine of the cluster at a time:
    {name} elect backup -- ./backup.sh
    {name} lease ls

  Wait for a lock, but not for ever; run something at 02:30, or as cron would:
    {name} elect deploy --wait 10s -- ./deploy.sh
    {name} elect backup --at 02:30 --zone Europe/Berlin -- ./backup.sh
    {name} elect report --cron '0 9 * * mon-fri' -- ./report.sh

  A peer that is known to speak an older protocol:
    {name} --peer lab-7:9101,dialect=2025-2

  A peer that serves its workers on a separate port:
    {name} --peer lab-7:9101,workers=9102

Sources of options:
  Each option can also be set by an environment variable (NODE_PORT,
  NODE_DATA_DIR) or by a key in the TOML file from --config (port, data-dir).
  The command line overrides the environment, and the environment overrides the
  file. Lists of --peer are not merged. An empty variable counts as not set.
  --ephemeral=false turns off a flag from another source. A configuration file:
    port = 9101
    peer = [\"127.0.0.1:9102\", \"lab-7:9101,dialect=2025-2\"]
    timeout = \"6s\"

State:
  The state of a node survives restarts. It is found by --data-dir and the port
  (for a worker: its name), even if the machine is renamed. Default directory:
    $XDG_STATE_HOME/mutirao, or ~/.local/state/mutirao
    ~/Library/Application Support/mutirao on macOS
    %LOCALAPPDATA%\\mutirao on Windows
  With --port 0, state is only kept if --data-dir is given.
  To use existing state with another port, name its state directory:
    {name} --port 9201 --data-dir DIR/3fa9c1d2-127.0.0.1-9101

Exit codes:
{codes}  submit --wait shell.run -- COMMAND and elect NAME -- COMMAND exit with the
  code of the command.
"
    )
}

/// Replaces `node` by the called name in examples.
pub(super) fn under(name: ProgramName, examples: &str) -> String {
    examples.replace("  node ", &format!("  {} ", name.as_str()))
}

/// The man page, in roff: `node man | man -l -`.
fn page(subcommand: Option<&str>, mut command: Command) -> Result<Vec<u8>, String> {
    command.build();
    let command = match subcommand {
        None => command,
        Some(wanted) => {
            let known: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            // `build` has set the displayed name to `node-send`, as git does.
            command
                .find_subcommand(wanted)
                .cloned()
                .ok_or_else(|| format!("no subcommand `{wanted}`; expected one of {}", known.join(", ")))?
        }
    };
    let mut page = Vec::new();
    // Writing to a vector cannot fail.
    clap_mangen::Man::new(command).render(&mut page).map_err(|error| error.to_string())?;
    Ok(page)
}

/// The examples of a command, such as `jobs` or `lease ls`.
pub(super) fn examples(command: &str) -> Option<String> {
    let mut all = OTHER_EXAMPLES.split("\n= ").filter_map(|section| section.split_once('\n'));
    all.find(|(name, _)| *name == command).map(|(_, examples)| format!("Examples:\n{}", examples.trim_end()))
}

/// Examples in `--help` for commands that do not define their own. They use the program name `node`.
const OTHER_EXAMPLES: &str = "
= result
  node result 3fa9c1d2-7-42
  node result --key report-7 --wait
  node result 3fa9c1d2-7-42 --wait=30 --output

= cancel
  node cancel 3fa9c1d2-7-42
  node cancel --key report-7

= bury
  node bury 3fa9c1d2-7-42
  node kick 3fa9c1d2-7-42                      queues it again

= kick
  node kick 3fa9c1d2-7-42
  node kick --all
  node jobs --status buried                    lists the buried jobs

= jobs
  node jobs
  node jobs 127.0.0.1:9102 --list
  node jobs --status nok --service primes
  node jobs --batch photos --worker w1 --since 10m

= batch
  node batch photos                            progress and remaining time
  node batch photos --wait
  node batch retry photos --failed
  node batch results photos --dir out

A batch is created by node each, or by node submit --batch NAME.
= batch ls
  node batch ls
= batch retry
  node batch retry photos --failed --wait
= batch cancel
  node batch cancel photos
= batch results
  node batch results photos
  node batch results photos --dir out --wait

The exit code is 1 if a job has failed, or else 6 if one has not ended yet.
= queue
  node queue
  node queue reports --weight 3 --limit 10
  node queue reports --limit none

= workers
  node workers
  node workers 127.0.0.1:9102 --json

= history
  node history                                 the latest jobs and events
  node history 3fa9c1d2-7-42                   how this job ended
  node history --service sleep --state NOK     failed jobs of a service
  node history --kind loan --worker w1         the loans of a worker

= resume
  node resume w1

= release
  node release w4                              at its borrower or its owner

= why
  node why                                     the latest decisions
  node why 3fa9c1d2-7-42                       why this job waits or failed
  node why w1                                  why this worker is not lent
  node why 127.0.0.1:9102                      why this peer is TIMEOUT

All names and ids that jobs, workers, loans, members, status and lease ls print
are accepted, including short ids.

= members
  node members
  node members 127.0.0.1:9102 --json

= leave
  node leave
  node leave 127.0.0.1:9102

= remove
  node remove gamma
  node remove gamma --force --to 127.0.0.1:9102

= lead
  node lead beta

= join
  node join 127.0.0.1:9102
  node join 127.0.0.1:9102 --to 127.0.0.1:9103

= recover
  node recover                                 explains it, changes nothing
  node recover --confirm 1f0c6a52-3b7e-4d7c-9a51-7f0b8f1e2d3c

= set
  node set capacity 200
  node set hold 1.5s
  node set lend group
  node set capacity default                    return to each master's option

= get
  node get
  node get capacity --local --to 127.0.0.1:9102

= publish
  node publish app/colour green
  node publish app/logo @logo.png
  node publish app/notice 'back at noon' --ttl 2h
  node publish app/colour --delete

= read
  node read app/colour
  node read app/logo --to 127.0.0.1:9102 > logo.png

= watch
  node watch
  node watch app/ --json                       with long and binary values

If the node restarts, it connects again and prints what has changed meanwhile.

= keys
  node keys
  node keys app/ > keys.txt                    only the keys, one on each line

= lease ls
  node lease ls
  node lease ls 127.0.0.1:9102 --local

= lease reset
  node lease reset report
  node lease reset report --to 127.0.0.1:9102

= send
  node send 127.0.0.1:9101 LOAD
  node send 127.0.0.1:9101 '{\"TASK\":\"NODES\"}' --pretty
  node send --to 127.0.0.1:9101 --follow EVENTS

= nodes
  node nodes
  node nodes 127.0.0.1:9102 --service primes --watch

= resolve
  node resolve primes
  node resolve web --to 127.0.0.1:9102

The exit code is 1 if nothing healthy has this name.

= status
  node status 127.0.0.1:9101
  node status --to 127.0.0.1:9101 --json

= secret
  node secret cluster.secret
  node --secret-file cluster.secret --host 0.0.0.0

To replace the secret FILE without downtime, finish each step on all machines:
1. Copy the old and the new secret into the directory FILE.accepted.
2. Copy the new secret to FILE. Then give clients and workers new tokens.
3. Remove the directory.

= doctor
  node doctor
  node doctor 127.0.0.1:9102 --secret-file cluster.secret --peers 50 --json

The exit code is 1 if there is a problem.

= token
  node token --secret-file cluster.secret --role admin > admin.token
  node token --secret-file cluster.secret --role worker --ttl 90d
  node token --secret-file cluster.secret --role client --method 'text.*'
  node token --secret-file cluster.secret --role neighbour --subject beta
  node status --token-file admin.token

The token goes to standard output, and its id to standard error.

= token revoke
  node token revoke old.token --secret-file cluster.secret
  node token revoke --id 9c1d23fa5b7e4d7c9a517f0b8f1e2d3c --token-file my.token

= cert
  node cert                                    for a cluster on this machine
  node cert lab-1 lab-2 lab-3,10.0.0.3         for three masters
  node cert lab-4                              adds a fourth one later

It also creates one certificate for all workers and one for clients. Existing
files are kept. To renew a certificate, remove its two files and run this again.

= top
  node top
  node top 127.0.0.1:9102 > cluster.txt        one frame as text

= demo
  node demo
  node demo --page                             watch it in a browser
  node demo --lending threshold                whole workers move, as in the course
  node cluster --jobs 5000                     similar, with your own options

= backend
  node backend ls
  node backend drain http://127.0.0.1:5000     before you stop that server
  node backend add http://127.0.0.1:5000       after you have started it again

= backend ls
  node backend ls
  node backend ls --to 127.0.0.1:8080 --json

= backend add
  node backend add http://127.0.0.1:5002
  node backend add http://127.0.0.1:5002 --weight 3 --route api

= backend drain
  node backend drain http://127.0.0.1:5000 --timeout 60

= backend remove
  node backend remove http://127.0.0.1:5000

= export
  node export haproxy --service api
  node export nginx --output web.conf --watch --reload 'nginx -s reload'

= simulate
  node simulate --seeds 100
  node simulate --world loans --seed 42 --seeds 1 --log

= completions
  node completions bash > ~/.local/share/bash-completion/completions/node
  node completions zsh --as mutirao > _mutirao

= man
  node man > node.1
  node man submit --as mutirao > mutirao-submit.1
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overview_fits_a_terminal_and_has_every_command() {
        for name in [ProgramName::Node, ProgramName::Mutirao] {
            let text = short(name);
            assert!(text.lines().count() <= 24 && text.lines().all(|line| line.chars().count() <= 80), "{text}");
            let words: Vec<&str> = text.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
            for command in crate::cli::command(name).get_subcommands() {
                assert!(words.contains(&command.get_name()), "{} is missing in\n{text}", command.get_name());
            }
            let shown = crate::cli::parse(name, ["node", "--port", "1", "-h"].map(OsString::from)).unwrap_err();
            assert_eq!(shown.to_string(), text);
        }
    }

    #[test]
    fn the_options_are_those_of_a_master_without_the_commands() {
        let text = options(ProgramName::Mutirao).render_help().to_string();
        assert!(text.contains("Usage: mutirao [OPTIONS]") && text.contains("--cpu-threshold"), "{text}");
        assert!(!text.contains("simulate"), "{text}");
    }

    #[test]
    fn help_shows_examples_under_the_name_and_every_exit_code() {
        let text = after(ProgramName::Mutirao);
        assert!(text.contains("mutirao --port 9101 --peer 127.0.0.1:9102"));
        // The parser would wrap longer lines.
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        for (code, meaning) in exit::TABLE {
            assert!(text.contains(&format!("{code:>3}  {meaning}")), "{code}");
        }
    }

    fn text(subcommand: Option<&str>, name: ProgramName) -> String {
        String::from_utf8(page(subcommand, crate::cli::command(name)).unwrap()).unwrap()
    }

    #[test]
    fn both_names_have_a_page_that_tells_options_examples_and_exit_codes() {
        for name in [ProgramName::Node, ProgramName::Mutirao] {
            let page = text(None, name);
            assert!(page.contains(&format!(".TH {} 1", name.as_str())), "{page}");
            for part in ["NODE_PORT", "cpu\\-threshold", "Exit codes"] {
                assert!(page.contains(part), "{part}: {page}");
            }
        }
    }

    #[test]
    fn subcommands_have_pages_and_unknown_ones_are_named() {
        assert!(text(Some("send"), ProgramName::Mutirao).contains("mutirao\\-send"));
        let error = page(Some("fly"), crate::cli::command(ProgramName::Node)).unwrap_err();
        assert!(error.contains("`fly`") && error.contains("status"), "{error}");
    }
}
