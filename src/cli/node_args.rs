//! Selects the node that a command connects to. All such commands accept `--to` with one or more masters, and read
//! `NODE_TO`. Commands without other arguments also accept a positional address, as do `call` and `tool send`.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use mutirao_cli_support::credentials;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_client::masters::{KnownMasters, parse_addresses};
use mutirao_client::question::{CONSENSUS_TIMEOUT, TypedAnswer, question};
use mutirao_wire::{Address, AddressError, Body};
use serde_json::Value;

use super::output::command_output::{CommandOutput, OutputStyle};

/// The node to connect to if none is given.
pub(super) const DEFAULT_NODE: &str = "127.0.0.1:9101";

const TWO_NODES_ERROR: &str = "HOST:PORT and --to both name a node; expected only one of them";

/// The timeout for each node when choosing the first reachable one of several.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// One value of `--to`: masters, separated by commas or spaces. It is never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AddressList(pub(super) Vec<Address>);

impl FromStr for AddressList {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<AddressList, AddressError> {
        parse_addresses(text).map(AddressList)
    }
}

/// Parses `--to`, where a bare host name gets the default port. Positional addresses get no default port, because a
/// bare word there could mean something else.
pub(super) fn with_default_port(text: &str) -> Result<AddressList, AddressError> {
    let (_, port) = DEFAULT_NODE.rsplit_once(':').expect("it has a port");
    let complete = |word: &str| {
        // A bare number is a local port, not a host.
        let is_host = word.ends_with(']') || !(word.contains(':') || word.bytes().all(|byte| byte.is_ascii_digit()));
        if is_host { format!("{word}:{port}") } else { word.to_owned() }
    };
    text.parse().or_else(|error| Vec::from_iter(text.split([',', ' ']).map(complete)).join(",").parse().or(Err(error)))
}

#[derive(Args, Debug)]
struct TypedTo {
    /// Master to connect to; on a machine in a lab, the default is the lab's master. Repeat it or use commas to list
    /// fallbacks in the same cluster
    #[arg(long, env = "NODE_TO", value_name = "HOST:PORT", default_value = DEFAULT_NODE, value_parser = with_default_port)]
    to: Vec<AddressList>,

    /// Connection timeout; also applies to each reply that is expected immediately
    #[arg(long = "timeout", value_name = "SECONDS", default_value = "10")]
    connection_timeout: DurationArg,
}

/// Renames the connection timeout to `--patience`, for commands whose `--timeout` limits the work itself.
pub(super) fn as_patience(connection_timeout: Arg) -> Arg {
    connection_timeout.long("patience")
}

/// The target nodes of a command, and its request timeout.
#[derive(Clone, Debug)]
pub(super) struct ToArgs {
    /// The first node that was named.
    pub(super) to: Address,
    pub(super) timeout: DurationArg,
    /// All known masters, shared by the command's connections.
    masters: KnownMasters,
    /// Whether `--to` was on the command line.
    is_explicit: bool,
    /// Whether the built-in default address is used, because neither `--to`, its variable nor a lab names a master.
    is_fallback: bool,
}

impl Args for ToArgs {
    fn augment_args(command: Command) -> Command {
        TypedTo::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        TypedTo::augment_args_for_update(command)
    }
}

impl FromArgMatches for ToArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ToArgs, clap::Error> {
        let TypedTo { to, connection_timeout: timeout } = TypedTo::from_arg_matches(matches)?;
        let named = AddressList(to.into_iter().flat_map(|named| named.0).collect());
        let is_fallback = is_fallback(matches);
        Ok(ToArgs { is_explicit: is_explicit(matches, "to"), is_fallback, ..ToArgs::new(named, timeout) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        ToArgs::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl ToArgs {
    pub(super) fn new(AddressList(all): AddressList, timeout: DurationArg) -> ToArgs {
        let to = all[0].clone();
        ToArgs { masters: KnownMasters::new(to.clone(), all), to, timeout, is_explicit: false, is_fallback: false }
    }

    /// Whether the address is just the built-in default.
    pub(super) fn is_fallback(&self) -> bool {
        self.is_fallback
    }

    /// If `words` starts with an address, removes it and returns it as the target node. Otherwise returns the target
    /// given by `--to`. See [`leading_address`] for `is_call`.
    pub(super) fn or_leading_address(&self, words: &mut &[String], is_call: bool) -> Result<ToArgs, &'static str> {
        let Some(named) = leading_address(words, is_call, self.is_explicit) else { return Ok(self.clone()) };
        *words = &words[1..];
        if self.is_explicit { Err(TWO_NODES_ERROR) } else { Ok(ToArgs::new(named, self.timeout)) }
    }

    /// The address for a command that talks to one node. If several were given, it is the first reachable one.
    pub(super) fn first_reachable(&self) -> Address {
        let mut connection = self.masters.connection(PROBE_TIMEOUT, Credentials::default()).with_any_protocol();
        if self.masters.has_multiple() {
            // If none is reachable, the command itself reports the error for the first.
            let _: Result<(), _> = connection.connect();
        }
        connection.address().clone()
    }

    /// Restricts the command to the first named node, for requests that no other node can answer on its behalf.
    pub(super) fn only_first(&self) -> ToArgs {
        ToArgs::new(AddressList(vec![self.to.clone()]), self.timeout)
    }

    /// Creates a lazy connection to the first reachable node.
    pub(super) fn open(&self) -> Connection {
        self.open_at(&self.to)
    }

    /// Like [`ToArgs::open`], but tries `master` first.
    pub(super) fn open_at(&self, master: &Address) -> Connection {
        credentials::connection(master, self.timeout.0).with_masters(&self.masters)
    }

    /// Connects to the first reachable master, and asks it for the other masters.
    pub(super) fn join(&self) -> Result<Connection, AskError> {
        self.open().join()
    }
}

/// The node that gets a single request, and the form of its answer.
#[derive(Args, Clone, Debug)]
pub(super) struct RequestArgs {
    #[command(flatten)]
    pub(super) to: ToArgs,

    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl RequestArgs {
    pub(super) fn style(&self) -> OutputStyle {
        OutputStyle::for_stdout(self.json)
    }

    /// Sends a request that may need consensus, and prints the response. Returns the exit code.
    pub(super) fn ask_group<T: TypedAnswer>(&self, body: Body, text: impl FnOnce(T) -> String) -> u8 {
        CommandOutput::answer(question(&mut self.to.open(), body, CONSENSUS_TIMEOUT), self.style(), text).print()
    }
}

/// Selects the node for a command that has no other arguments.
#[derive(Args, Clone, Debug)]
pub(super) struct NodeArgs {
    /// Master to connect to; same as --to
    #[arg(value_name = "HOST:PORT")]
    address: Option<AddressList>,

    #[command(flatten)]
    to: ToArgs,
}

impl NodeArgs {
    /// The target node, from the positional address or `--to`.
    pub(super) fn to(&self) -> ToArgs {
        self.address.clone().map_or_else(|| self.to.clone(), |named| ToArgs::new(named, self.to.timeout))
    }
}

/// Parses a leading address in the arguments of `call` (if `is_call`) or `tool send`. A bare number is a port, unless
/// `--to` was given. In `call`, the number is a service name instead if it is the last argument or is followed by JSON.
fn leading_address(words: &[String], is_call: bool, has_to: bool) -> Option<AddressList> {
    let first = words.first()?;
    let is_service = || is_call && words.get(1).is_none_or(|next| serde_json::from_str::<Value>(next).is_ok());
    if !first.contains(':') && (has_to || is_service()) { None } else { first.parse().ok() }
}

/// The masters that a command targets, whether given by `--to` or positionally.
pub(super) fn target_addresses(matches: &ArgMatches) -> Vec<Address> {
    let to = matches.try_get_many::<AddressList>("to").ok().flatten().into_iter().flatten();
    match positional_addresses(matches) {
        Some(named) if !is_explicit(matches, "to") => named.0,
        _ => to.flat_map(|named| named.0.clone()).collect(),
    }
}

/// The built-in default address, if the command targets it because nothing names a master.
pub(super) fn assumed_address(matches: &ArgMatches) -> Option<Address> {
    let is_assumed = is_fallback(matches) && positional_addresses(matches).is_none();
    target_addresses(matches).pop().filter(|address| is_assumed && address.to_string() == DEFAULT_NODE)
}

/// Whether `--to` has its built-in default.
fn is_fallback(matches: &ArgMatches) -> bool {
    let is_default =
        matches.try_contains_id("to").is_ok() && matches.value_source("to") == Some(ValueSource::DefaultValue);
    is_default && !super::lab::stored::is_default_target()
}

fn positional_addresses(matches: &ArgMatches) -> Option<AddressList> {
    let leading = |id, is_call| {
        let words: Vec<String> = matches.try_get_many::<String>(id).ok()??.cloned().collect();
        leading_address(&words, is_call, false)
    };
    let address = matches.try_get_raw("address").ok().flatten().and_then(|mut raw| raw.next()?.to_str()?.parse().ok());
    address.or_else(|| leading("words", true)).or_else(|| leading("lines", false))
}

fn is_explicit(matches: &ArgMatches, id: &str) -> bool {
    matches.try_contains_id(id).is_ok() && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Whether a word is unambiguously an address, unlike a key such as `user:42`.
pub(super) fn is_plain_address(word: &str) -> bool {
    word.replacen("localhost:", "127.0.0.1:", 1).parse::<SocketAddr>().is_ok()
}

/// Returns an error message if the command line gives the target node twice, or has an address where a name is
/// expected.
pub(super) fn misplaced_address(mut matches: &ArgMatches) -> Option<String> {
    while let Some((_, below)) = matches.subcommand() {
        matches = below;
    }
    if is_explicit(matches, "to") {
        return is_explicit(matches, "address").then(|| TWO_NODES_ERROR.to_owned());
    }
    // These arguments accept any text, so the parser itself would not reject an address.
    let mut names = ["prefix", "setting", "job_id"].into_iter().filter_map(|id| matches.try_get_raw(id).ok()??.next());
    let name = names.next()?.to_str()?;
    is_plain_address(name).then(|| {
        format!(
            "{name} looks like an address; to query that node, write --to {name}. To use it as a name, also pass --to"
        )
    })
}

/// Suggests `--to` if the parser rejected an address or a guess such as `--master`, and the command has that option.
pub(super) fn with_address_tip(mut error: clap::Error, tree: &Command, typed: &[String]) -> clap::Error {
    let command = typed.iter().skip(1).fold(tree, |command, word| command.find_subcommand(word).unwrap_or(command));
    let refused = [ContextKind::InvalidValue, ContextKind::InvalidArg].into_iter().filter_map(|kind| error.get(kind));
    let address_for = |word: String| match word.as_str() {
        "--master" | "--host" | "--server" | "--address" => Some("HOST:PORT".to_owned()),
        _ => is_plain_address(&word).then_some(word),
    };
    if let Some(address) = refused.map(ToString::to_string).find_map(address_for)
        && command.get_arguments().any(|arg| arg.get_long() == Some("to"))
    {
        let tip = StyledStr::from(format!("to ask the node at this address, write --to {address}"));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

#[cfg(test)]
mod tests {
    use crate::cli::tests::parsed;

    #[test]
    fn an_address_given_as_a_name_suggests_the_to_option() {
        for command in ["value ls", "value watch", "setting ls", "app ls", "queue ls", "batch ls", "job show"] {
            let error = parsed(&format!("node {command} 127.0.0.1:9102")).unwrap_err().to_string();
            assert!(error.contains("write --to 127.0.0.1:9102"), "{command}: {error}");
        }
        for line in ["value ls user:42", "value ls 127.0.0.1:9102 --to a:1"] {
            parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn every_command_that_asks_a_node_takes_to_and_those_without_arguments_an_address() {
        for command in ["job ls", "member ls", "member leave", "member recover", "lock ls", "loan ls", "status"] {
            for line in [format!("node {command} a:1"), format!("node {command} --to a:1")] {
                parsed(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
            }
            assert!(parsed(&format!("node {command} a:1 --to b:1")).is_err(), "{command}: two nodes");
            assert!(parsed(&format!("node {command} a")).unwrap_err().to_string().contains("has no port"));
        }
        for line in [
            "call --to a:1",
            "call --to a:1 x.y {}",
            "tool send --to a:1 LOAD",
            "why --to a:1 w",
            "setting ls --to a:1 hold",
        ] {
            parsed(&format!("node {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn a_host_alone_has_the_default_port() {
        let named = super::with_default_port("lab-1, b:7,10.0.0.2,[::1]").unwrap();
        assert_eq!(named, "lab-1:9101,b:7,10.0.0.2:9101,[::1]:9101".parse().unwrap());
        assert_eq!(super::with_default_port("9102,lab"), "127.0.0.1:9102,lab:9101".parse());
        assert!(super::with_default_port("65536").is_err() && super::with_default_port("").is_err());
    }

    #[test]
    fn a_port_alone_is_accepted_as_an_address() {
        for command in [
            "--peer",
            "worker --master",
            "status",
            "job ls --to",
            "member join",
            "proxy --service web --registry",
            "class partner --generation seed --peer",
            "class record --port 0 --to",
        ] {
            parsed(&format!("node {command} 9102")).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    #[test]
    fn a_leading_number_is_a_port_unless_it_is_ambiguous() {
        let is_port = |line: &str, is_call, has_to| {
            super::leading_address(&Vec::from_iter(line.split(' ').map(str::to_owned)), is_call, has_to).is_some()
        };
        assert!(is_port("9102 primes.count {}", true, false) && is_port("9102 {}", false, false));
        assert!(!is_port("42", true, false) && !is_port("42 {}", true, false), "a service");
        assert!(!is_port("42", false, true), "a line");
    }
}
