//! Reads the configuration file, and tracks where each option was set. If a bad value comes from an environment
//! variable or the file, the error says so, because users look at the command line first.
//!
//! The configuration file is TOML, with option names as keys:
//!
//! ```toml
//! port = 9101
//! peer = ["127.0.0.1:9102", "lab-7:9101,dialect=2025-2"]
//! interval = 2
//! timeout = "6s"
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

use clap::Args;
use clap::error::{ContextKind, ContextValue};
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::options::OptionError;
use mutirao_wire::text;
use mutirao_wire::text::typographic_quote;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, Deserializer};

use super::shared_options::SharedArgs;
use crate::cli::toml_error;

/// The environment variable for `--port`. Kubernetes and Docker also set it if there is a service named `node`.
const SERVICE_LINK_VARIABLE: &str = "NODE_PORT";

/// Whether a variable holds a service link such as `tcp://10.0.0.11:80` instead of a port.
///
/// Kubernetes sets such a variable in each container of a namespace with a service named `node`. The node ignores it.
pub(crate) fn is_service_link(variable: &str, value: &str) -> bool {
    let is_link = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    variable == SERVICE_LINK_VARIABLE && is_link
}

/// Warns about an ignored service link.
pub(crate) fn warn_of_service_link() {
    if let Some(value) =
        env::var(SERVICE_LINK_VARIABLE).ok().filter(|value| is_service_link(SERVICE_LINK_VARIABLE, value))
    {
        eprintln!(
            "warning: ignoring {SERVICE_LINK_VARIABLE}={value}: Kubernetes or Docker sets this variable for a service named `node`. To \
             choose a port: --port 9101, or {SERVICE_LINK_VARIABLE}=9101"
        );
    }
}

/// Adds the environment variable's name to a parse error, if the bad value came from the environment.
pub(crate) fn with_variable_name(mut error: clap::Error, command: &clap::Command, typed: &[String]) -> clap::Error {
    let [option, value] = [ContextKind::InvalidArg, ContextKind::InvalidValue].map(|kind| text_of(&error, kind));
    // A clap `Arg` can only be formatted after its `Command` has been built.
    let mut built = command.clone();
    built.build();
    if let (Some(option), Some(value)) = (&option, &value)
        && let Some(variable) = variable_of(&built, option, value, typed)
    {
        let place = ContextValue::String(format!("{option}' of the environment variable '{variable}"));
        error.insert(ContextKind::InvalidArg, place);
    }
    if let Some(time) = time_after_wait(typed)
        && [&option, &value].into_iter().flatten().any(|bad| bad == time)
    {
        let tip = format!("to set a time limit, write --wait={time}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn text_of(error: &clap::Error, kind: ContextKind) -> Option<String> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    }
}

/// The environment variable that gave this value to an option of the command or its subcommands.
fn variable_of(command: &clap::Command, option: &str, value: &str, typed: &[String]) -> Option<String> {
    let own = command.get_arguments().find(|arg| arg.to_string() == option).and_then(|arg| {
        let variable = arg.get_env()?.to_str()?;
        let given = is_on_command_line(arg.get_long()?, typed);
        (!given && env::var(variable).is_ok_and(|held| held == value)).then(|| variable.to_owned())
    });
    own.or_else(|| command.get_subcommands().find_map(|command| variable_of(command, option, value, typed)))
}

pub(crate) fn is_on_command_line(option: &str, typed: &[String]) -> bool {
    let is_it = |word: &String| {
        word.strip_prefix("--")
            .and_then(|word| word.strip_prefix(option))
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    typed.iter().any(is_it)
}

/// Finds the duration in a mistaken `--wait 30`. The option only accepts `--wait=30`, because the next word may be
/// another argument.
pub(crate) fn time_after_wait(typed: &[String]) -> Option<&str> {
    let own = typed.split(|word| word == "--").next()?;
    let after = own.windows(2).find(|pair| pair[0] == "--wait").map(|pair| pair[1].as_str())?;
    after.parse::<DurationArg>().ok().map(|_| after)
}

/// The command line as text, with replacement characters for invalid UTF-8.
pub(crate) fn command_line() -> Vec<String> {
    env::args_os().map(|word| word.to_string_lossy().into_owned()).collect()
}

/// Appends the source of each option mentioned in `error`, unless it was given on the command line.
pub(crate) fn with_sources(error: &str, config: Option<&Path>) -> String {
    let variable = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
    let line = |key: &str| {
        let file = config?;
        Some(format!("line {} of {}", line_of(file, key)?, file.display()))
    };
    explain(error, &command_line(), &variable, &line)
}

fn explain(
    error: &str,
    typed: &[String],
    is_set: &dyn Fn(&str) -> bool,
    line: &dyn Fn(&str) -> Option<String>,
) -> String {
    let is_part = |c: char| c.is_ascii_lowercase() || c == '-';
    let named = error.split("--").skip(1).map(|rest| rest.split(|c| !is_part(c)).next().unwrap_or_default());
    let mut seen = BTreeSet::new();
    let mut sources = Vec::new();
    for option in named.filter(|option| !option.is_empty()) {
        if !seen.insert(option) || is_on_command_line(option, typed) {
            continue;
        }
        let variable = format!("NODE_{}", option.to_uppercase().replace('-', "_"));
        if is_set(&variable) {
            sources.push(format!("--{option} comes from the environment variable {variable}"));
        } else if let Some(line) = line(option) {
            sources.push(format!("--{option} comes from {line}"));
        }
    }
    if sources.is_empty() { error.to_owned() } else { format!("{error} ({})", sources.join("; ")) }
}

/// Reads the options of a master or a worker from the file. Errors name the file, the line and the key.
pub(crate) fn read_file<T: DeserializeOwned + AsMut<SharedArgs>>(path: &Path) -> Result<T, OptionError> {
    let invalid = |what: String| OptionError(format!("--config {}: {what}", path.display()));
    let bytes = fs::read(path).map_err(|error| invalid(format!("cannot read the file: {error}")))?;
    text::decode(bytes).map_err(String::from).and_then(|text| parse(&text)).map_err(invalid)
}

/// The 1-based line number of a key in the file.
fn line_of(path: &Path, key: &str) -> Option<usize> {
    let text = text::decode(fs::read(path).ok()?).ok()?;
    let is_key =
        |line: &str| line.split_once('=').is_some_and(|(name, _)| name.trim().trim_matches(['"', '\'']) == key);
    text.lines().position(is_key).map(|at| at + 1)
}

fn parse<T: DeserializeOwned + AsMut<SharedArgs>>(text: &str) -> Result<T, String> {
    // Deserialise the shared options separately, because `serde(flatten)` would lose the line numbers in errors.
    let shared = SharedArgs::augment_args(clap::Command::new("shared"));
    let read = DeTable::parse(text).and_then(|all| {
        let mut own = all.clone();
        for key in shared.get_arguments().filter_map(clap::Arg::get_long) {
            own.get_mut().remove(key);
        }
        let mut args = T::deserialize(Deserializer::from(own))?;
        *args.as_mut() = SharedArgs::deserialize(Deserializer::from(all.clone()))?;
        args.as_mut().team = Deserialize::deserialize(Deserializer::from(all))?;
        Ok(args)
    });
    read.map_err(|error| explain_toml(error, text))
}

/// Describes a mistake in the TOML `text`, with its line.
pub(crate) fn explain_toml(mut error: toml::de::Error, text: &str) -> String {
    // Mask credentials in URLs, because the error quotes the offending line.
    let hide = |line: &str| match (line.find("://"), line.rfind('@')) {
        (Some(from), Some(to)) if from < to => [&line[..from], &"*".repeat(to - from), &line[to..]].concat(),
        _ => line.to_owned(),
    };
    error.set_input(Some(&text.split_inclusive('\n').map(hide).collect::<String>()));
    let what = toml_error::in_plain_words(error.to_string().trim_end());
    match error.span().and_then(|span| typographic_quote(text, span.start)) {
        Some(quote) => format!("{what}: {quote}"),
        None => what,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_cli_support::option_types::{ByteSizeArg, DiscoveryArg};

    use super::*;
    use crate::cli::node::options::{LogLevelArg, OutputArg, RunArgs};
    use crate::cli::node::worker::WorkerArgs;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn an_error_names_the_place_of_each_option_that_was_not_typed() {
        let error = "--interval 6 s is not below --timeout 6 s; or --forget";
        let explained = |typed| {
            let line = |key: &str| (key == "timeout").then(|| "line 3 of node.toml".to_owned());
            explain(error, &words(typed), &|name| name == "NODE_INTERVAL", &line)
        };
        assert_eq!(
            explained("node"),
            format!(
                "{error} (--interval comes from the environment variable NODE_INTERVAL; --timeout comes from line 3 of \
                 node.toml)"
            )
        );
        assert_eq!(explained("node --interval=6 --timeout 6"), error);
        assert!(explained("node --intervals 6").contains("NODE_INTERVAL"));
    }

    #[test]
    fn a_service_link_is_distinguished_from_a_port() {
        assert!(is_service_link("NODE_PORT", "tcp://10.0.0.11:80"));
        assert!(!is_service_link("NODE_PORT", "9101") && !is_service_link("NODE_PORT", "http"));
        assert!(!is_service_link("NODE_SUPERVISOR", "tcp://10.0.0.11:80"));
    }

    #[test]
    fn a_time_after_wait_is_found_and_params_are_not() {
        let time = |line| time_after_wait(&words(line)).map(str::to_owned);
        assert_eq!(time("node submit a.run --wait 10").as_deref(), Some("10"));
        assert_eq!(time("node job show a-1-1 --wait 10s").as_deref(), Some("10s"));
        for other in ["node submit --wait a.run 10", "node submit a --wait=10", "node submit shell -- x --wait 10"] {
            assert_eq!(time(other), None, "{other}");
        }
    }

    fn parse(text: &str) -> Result<RunArgs, String> {
        super::parse(text)
    }

    const SHARED: &str = "secret-file = 's'\nallow-open = ['::1', '10.0.0.0/8']\ntls-cert = 'c'\ntls-key = 'k'\n\
        tls-ca = 'a'\ntls-client-auth = 'optional'\nhttp-host = 'h'\nhttp-origin = 'http://h'\n\
        redis-url = 'redis://h'\nredis-password-file = 'p'\ngroup-label = 7\nlabel = 'l'\ntag = 't'\nmanifest = 'm'\n\
        redis-ca = 'a'\nredis-cert = 'c'\nredis-key = 'k'\nseal-key-file = 'k'\nunseal = false\n";

    #[test]
    fn every_option_of_a_worker_has_its_key() {
        let args: WorkerArgs = super::parse(&format!("{SHARED}token-file = 't'\nmaster = ['a:1', 'b:2,dialect=2025-2']\nslots = 4\nhas = ['gpu=2']\nmax-cache-bytes = '1G'\nwork = 1\nservices = 's'\nallow-exec = true\nallow-exec-from-anybody = true\ngrace = '1m'\n\
             max-stop-within = 60\nend-when-idle = '5m'\nend-after = '2h'\nlend-hours = '19-07'\nlend-when = 'idle'\ndesktop = true\nowner = 'ana'\n\
             name = 'w'\nport = 0\nhost = '::1'\ninsecure = false\ninterval = 1\ntimeout = '3s'\ndata-dir = 'd'\n\
             confine = true\nshare = ['a']\nguest-network = true\nguest-limit = 'disk=1G'\nlend-unconfined = true\n\
             trust-circle = 'physics'\nlend-slots = 1\nforward = true\nforward-port = 9102\n\
             detect-gpus = true\nuse-busy-gpus = true\n\
             fresh = false\nephemeral = false\ndiscovery = 6000\nlog-level = 'warn'\noutput = 'text'\n"),
        )
        .unwrap();
        let debug = format!("{args:?}");
        assert_eq!(
            debug.matches("None").count(),
            5,
            "only `config`, the shared `token_file`, a dialect, and ports of workers: {debug}"
        );
        let error = super::parse::<WorkerArgs>("peer = 'a:1'").unwrap_err();
        assert!(error.contains("peer") && error.contains("master"), "a worker has no peers: {error}");
    }

    #[test]
    fn every_option_has_its_key() {
        let args = parse(&format!("{SHARED}port = 9102\nhost = '::1'\npeer = ['b:2,dialect=native,workers=3', 'a:1,workers=4,dialect=seed']\nadvertise = 'lab:1'\n\
             insecure = true\nno-udp = true\ninterval = 0.5\ntimeout = '3s'\nforget = 60\nforget-owner = 30\nlending = 'slots'\nlend = 'group'\nkeep = 0\ncap = 3\ncooldown = 1\nlease = 20\ngrace = 5\nname = 'b'\ngroup = 'g'\ndata-dir = 'd'\n\
             fresh = false\nephemeral = true\ncapacity = 10\nrelease = 5\nhold = '500ms'\ncpu-threshold = 62.5\n\
             log-level = 'debug'\noutput = 'json'\ndurability = 'os'\nmax-jobs = 5\nmax-bytes = '2G'\n\
             attempts = 2\njob-timeout = 60\nretry-pause = 0.5\nkeep-results = 7\nkeep-for = '1h'\nservices = 's'\n\
             allow-exec = true\ndiscovery = true\nexpect = 3\nelection = '1s'\nsupervisor = 'http://lab:80'\n\
             supervisor-ca = 'ca.pem'\nsupervisor-name = 'f'\ncollector = 'lab:9100'\nmqtt = 'mqtts://h'\nmqtt-password-file = 'p'\n\
             mqtt-ca = 'a'\nmqtt-cert = 'c'\nmqtt-key = 'k'\nmqtt-topic = 't'\nmqtt-discovery = 'd'\nmqtt-method = 'a.*'\n\
             mqtt-switches = true\nmqtt-forget = '1h'\ncopies = 2\nmax-file-bytes = '1M'\nneighbour = 'a:1,token-file=t'\n\
             max-cache-bytes = 0\nmatch-timeout = 20\non-event = 'cat'\n"),
        )
        .unwrap();
        assert_eq!((args.port, args.insecure, args.ephemeral), (Some(9102), Some(true), Some(true)));
        assert_eq!(args.interval, Some(DurationArg(Duration::from_millis(500))));
        assert_eq!(args.peer.as_ref().map(|peers| peers.iter().map(|peers| peers.0.len()).sum()), Some(2));
        assert_eq!((args.max_bytes, args.discovery), (Some(ByteSizeArg(2 << 30)), Some(DiscoveryArg(Some(5000)))));
        assert_eq!((args.log_level, args.output), (Some(LogLevelArg::Debug), Some(OutputArg::Json)));
        // Any option missing from the test file would show up as `None`. Only `config` and the shared `token_file` may
        // be missing.
        let debug = format!("{args:?}");
        assert_eq!(debug.matches("None").count(), 2, "only `config`, the shared `token_file`: {debug}");
    }

    #[test]
    fn one_peer_needs_no_list() {
        let args = parse("peer = 'a:1'").unwrap();
        assert_eq!(args.peer.map(|peers| peers.len()), Some(1));
    }

    #[test]
    fn an_unknown_key_is_named_with_its_line() {
        let error = parse("port = 1\nintervall = 2\n").unwrap_err();
        assert!(error.contains("line 2") && error.contains("intervall") && error.contains("interval"), "{error}");
        assert!(parse("config = 'other.toml'").is_err(), "a file includes no other");
    }

    #[test]
    fn a_bad_value_is_explained_with_its_line() {
        for (text, what) in [
            ("\nport = 70000", "65535"),
            ("\npeer = ['127.0.0.1']", "has no port"),
            ("\npeer = 5", "a peer such as"),
            ("\ninterval = 'soon'", "expected seconds"),
            ("\ninterval = true", "seconds"),
            ("\ninterval = -1", "expected a duration"),
            ("\nlog-level = 'loud'", "expected one of"),
            ("\nmax-bytes = -1", "number of bytes"),
            ("\ndiscovery = 0", "UDP port from 1"),
            ("\nsupervisor = 'ftp://a:1'", "tls://HOST:PORT"),
            ("\ndurability = 'often'", "fsync, os or memory"),
            ("\nport 7", "line 2"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(what) && error.contains("line 2"), "{text}: {error}");
        }
    }

    #[test]
    fn windows_encodings_are_accepted_and_errors_are_explained() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            read_file::<RunArgs>(&file).map(|args| args.port).map_err(|error| error.0)
        };
        let utf16: Vec<u8> = "\u{feff}port = 9102\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16), Ok(Some(9102)));
        assert_eq!(read("\u{feff}port = 9102\r\n".as_bytes()), Ok(Some(9102)));
        assert!(read(b"port = 1\nname = 'S\xe3o'").unwrap_err().contains("line 2: not UTF-8"));
        let quoted = read("port = 1\nname = “lab”\n".as_bytes()).unwrap_err();
        assert!(quoted.contains("line 2") && quoted.contains("typographic quote “"), "{quoted}");
        assert!(read(b"port = 1\nport = 2\n").unwrap_err().contains("duplicate key"));
        assert_eq!((line_of(&file, "port"), line_of(&file, "name")), (Some(1), None));
    }

    #[test]
    fn a_missing_file_is_reported_by_name() {
        let error = read_file::<RunArgs>(Path::new("/nowhere/node.toml")).unwrap_err().0;
        assert!(error.starts_with("--config /nowhere/node.toml: cannot read the file"), "{error}");
    }
}
