//! `mutirao admin secret`, `mutirao admin token` and `mutirao admin revoke`: create secrets, and issue and revoke
//! tokens. Only `revoke` contacts a node.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use mutirao_auth::{AnyClaims, Secret, TokenRequest, TokenRole};
use mutirao_cli_support::option_types::{DurationArg, parse_count};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_os::PROGRAM;
use mutirao_wire::text::TextDecoder;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Auth, AuthAnswer, Body, Iso8601, MAX_LINE_BYTES, Token};

use crate::cli::credentials::{read_any_token, read_secret};
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, prepare_for_credential};
use crate::cli::{exit, lab, path};

type TokenCommandResult = Result<u8, Box<dyn std::error::Error>>;

/// The default lifetime of a neighbour's token. It is long because renewing it involves the operators of two clusters.
const NEIGHBOUR_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// The value of `--role`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RoleArg {
    Standard(TokenRole),
    Neighbour,
    User,
}

impl FromStr for RoleArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RoleArg, &'static str> {
        match text {
            "neighbour" => Ok(RoleArg::Neighbour),
            "user" => Ok(RoleArg::User),
            _ => text
                .parse()
                .map(RoleArg::Standard)
                .map_err(|_| "expected the role admin, client, user, worker or neighbour"),
        }
    }
}

/// Options of `mutirao admin token`.
#[derive(Args, Debug)]
pub(crate) struct TokenArgs {
    /// Cluster secret, which signs the token
    #[arg(long, env = "NODE_SECRET_FILE", value_name = "FILE", required = true, value_parser = path::parser())]
    secret_file: Option<PathBuf>,

    /// What the token allows. client reads, submits jobs, calls services and holds locks; admin also changes the
    /// cluster; worker runs jobs; neighbour lets a master of another cluster borrow and lend slots; user is a client
    /// that sees and changes only its own data, and needs --subject
    #[arg(long, value_name = "admin|client|worker|neighbour|user", required = true)]
    role: Option<RoleArg>,

    /// How long the token is valid, in seconds or as 15m, 12h, 90d; at most 3650d. A neighbour gets 365d [default: 24h]
    #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
    ttl: Option<Duration>,

    /// Maximum slots that a neighbour may use at a time, at each master [default: all]
    #[arg(long, value_name = "COUNT", value_parser = parse_count, allow_negative_numbers = true)]
    slots: Option<u32>,

    /// Sandbox a neighbour's commands; without --method, it may then run commands too
    #[arg(long)]
    confined: bool,

    /// Allow only this method, such as text.reverse or text.*; can be repeated. Commands need shell.run, unless the
    /// role is admin [default: all, except commands]
    #[arg(long, value_name = "PATTERN")]
    method: Vec<String>,

    /// Prefix of the value keys and lock names that a user may use; can be repeated [default: SUBJECT/]
    #[arg(long, value_name = "TEXT")]
    prefix: Vec<String>,

    /// Who gets the token; jobs, files and schedules record it as their owner
    #[arg(long, value_name = "NAME")]
    subject: Option<String>,
}

/// Options of `mutirao admin revoke`.
#[derive(Args, Debug)]
pub(crate) struct RevokeArgs {
    /// A name from `mutirao invite --list`; or the file with the token to revoke, or - for standard input
    #[arg(value_name = "NAME|FILE", required_unless_present = "id", value_parser = path::parser())]
    file: Option<PathBuf>,

    /// Id of the token (its jti claim), instead of FILE
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    id: Option<String>,

    /// With NAME: let that member's unfinished jobs continue, instead of cancelling them
    #[arg(long, conflicts_with = "id")]
    keep_jobs: bool,

    #[command(flatten)]
    request: RequestArgs,
}

pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    // Accept a leading `+`, as in `+90d`.
    parse_duration(text.strip_prefix('+').unwrap_or(text)).ok_or_else(|| DurationArg::EXPECTED.to_owned())
}

/// Issues a token and prints it.
pub(crate) fn run(args: TokenArgs) -> CliResult {
    prepare_for_credential()?;
    issue(args).map_err(CommandError::usage)
}

/// Revokes a token, or a lab member given by name.
pub(crate) fn run_revoke(args: RevokeArgs) -> CliResult {
    // Treat the argument as a member name unless it is a token file. A directory may happen to have the same name as a
    // member.
    let name = args.file.as_deref().filter(|file| !file.is_file() || read_any_token("FILE", file).is_err());
    if let Some(name) = name.and_then(Path::to_str).filter(|name| lab::invite::is_known_name(name)) {
        return lab::invite::revoke(name, args.keep_jobs, &args.request).map(CommandOutput::print);
    }
    revoke(args).map_err(CommandError::usage)
}

fn issue(args: TokenArgs) -> TokenCommandResult {
    let (path, role) = args.secret_file.zip(args.role).expect("the parser demands both");
    let default = match role {
        RoleArg::Standard(_) | RoleArg::Neighbour if !args.prefix.is_empty() => {
            return Err("--prefix is only for --role user".into());
        }
        RoleArg::User if args.subject.is_none() => return Err("--role user needs --subject NAME".into()),
        RoleArg::Standard(_) | RoleArg::User if args.slots.is_some() => {
            return Err("--slots is only for --role neighbour".into());
        }
        RoleArg::Standard(_) | RoleArg::User if args.confined => {
            return Err("--confined is only for --role neighbour".into());
        }
        RoleArg::Standard(role) => TokenRequest::new(role),
        RoleArg::User => TokenRequest::new(TokenRole::Client),
        RoleArg::Neighbour => TokenRequest { ttl: NEIGHBOUR_TTL, ..TokenRequest::new(TokenRole::Client) },
    };
    let ttl = args.ttl.unwrap_or(default.ttl);
    let request = TokenRequest { subject: args.subject, ttl, methods: args.method, ..default };
    let secret = read_secret(&path)?;
    let token = match role {
        RoleArg::Standard(_) => secret.issue(&request)?,
        RoleArg::User => secret.issue_to_user(&request, args.prefix)?,
        RoleArg::Neighbour => secret.issue_to_neighbour(&request, args.slots, args.confined)?,
    };
    let claims = AnyClaims::inspect(&token)?;
    // Print the id, which is needed to revoke the token once it has been handed out or lost.
    let mut err = format!("token id: {}\n", claims.id());
    err += &format!("valid until: {}\n", Iso8601(Duration::from_secs(claims.expires())));
    if role == RoleArg::Neighbour {
        err += "give this token to the other cluster, which starts its master with: --neighbour \
             HOST:PORT,token-file=FILE\n";
    }
    Ok(CommandOutput { err, ..CommandOutput::line(token.expose(), exit::OK) }.print())
}

fn revoke(RevokeArgs { file, id, request, .. }: RevokeArgs) -> TokenCommandResult {
    let claims = match file {
        Some(path) if path == Path::new("-") => {
            let text = io::read_to_string(TextDecoder::new(io::stdin()).take(MAX_LINE_BYTES as u64))?;
            Some(AnyClaims::inspect(&Token::new(text))?)
        }
        Some(path) if !path.exists() => {
            let hint = format!("on a master of a lab, `{PROGRAM} invite --list` shows the names");
            return Err(format!("`{}` is neither a member's name nor a token file; {hint}", path.display()).into());
        }
        Some(path) => Some(read_any_token("FILE", &path)?.1),
        None => None,
    };
    let (claimed, expires) = claims.map(|claims| (claims.id().to_owned(), claims.expires())).unzip();
    let token_id = claimed.or(id).expect("the parser demands one of them");
    let done = format!("revoked token {token_id}");
    Ok(request.ask_group(Body::Auth(Box::new(Auth::Revoke { token_id, expires })), |_: AuthAnswer| done))
}

/// Generates a new secret and writes it to `path`.
pub(crate) fn secret(path: &Path) -> CliResult {
    Secret::create(path).map_err(|error| CommandError::from(error).with_hint("no secret was created"))?;
    let uses = "pass this file to --secret-file on each master, or to --seal-key-file to encrypt what a node stores";
    Ok(CommandOutput::from(format!("created {}; {uses}", path.display())).print())
}
