//! `node admin secret`, `node admin token` and `node admin revoke`. Only the last one asks a node.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use mutirao_auth::{AnyClaims, Secret, TokenRequest, TokenRole};
use mutirao_cli_support::option_types::{Span, parse_count};
use mutirao_os::PROGRAM;
use mutirao_wire::text::Decoder;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Auth, AuthAnswer, Body, Iso8601, MAX_LINE_BYTES, Token, literal};

use crate::cli::credentials::{read_any_token, read_secret};
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::CommandOutput;
use crate::cli::{exit, lab, path};

type Outcome = Result<u8, Box<dyn std::error::Error>>;

/// The default lifetime of the token of a neighbour. Its renewal needs people of two clusters.
const NEIGHBOUR_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

const NAMES: &str = "; on a master of a lab, a name from `node invite --list` works too";

/// `--role`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Own(TokenRole),
    Neighbour,
    User,
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Role, &'static str> {
        match text {
            "neighbour" => Ok(Role::Neighbour),
            "user" => Ok(Role::User),
            _ => text.parse().map(Role::Own).map_err(|_| "expected the role admin, client, user, worker or neighbour"),
        }
    }
}

/// Options of `node admin token`.
#[derive(Args, Debug)]
pub(crate) struct TokenArgs {
    /// Cluster secret, which signs the token
    #[arg(long, env = "NODE_SECRET_FILE", value_name = "FILE", required = true, value_parser = path::parser())]
    secret_file: Option<PathBuf>,

    /// What the token allows. client reads, submits jobs, calls services and holds locks; admin also changes the
    /// cluster; worker runs jobs; neighbour lets a master of another cluster borrow and lend slots; user is a client
    /// that sees and changes only its own data, and needs --subject
    #[arg(long, value_name = "admin|client|worker|neighbour|user", required = true)]
    role: Option<Role>,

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

/// Options of `node admin revoke`.
#[derive(Args, Debug)]
pub(crate) struct RevokeArgs {
    /// A name from `node invite --list`; or the file with the token to revoke, or - for standard input
    #[arg(value_name = "NAME|FILE", required_unless_present = "id", value_parser = path::parser())]
    file: Option<PathBuf>,

    /// Id of the token (its claim jti), instead of FILE
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    id: Option<String>,

    /// With NAME: let that member's unfinished jobs continue, instead of cancelling them
    #[arg(long, conflicts_with = "id")]
    keep_jobs: bool,

    #[command(flatten)]
    request: RequestArgs,
}

pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    // `+90d` has always been accepted here.
    parse_duration(text.strip_prefix('+').unwrap_or(text)).ok_or_else(|| Span::EXPECTED.to_owned())
}

/// Prints a new token, or revokes one.
pub(crate) fn run(args: TokenArgs) -> u8 {
    issue(args).unwrap_or_else(|error| exit::error(exit::USAGE, error))
}

/// Revokes a token.
pub(crate) fn run_revoke(args: RevokeArgs) -> u8 {
    // A directory may happen to have the name of a member.
    let name = args.file.as_deref().filter(|file| !file.is_file() || read_any_token("FILE", file).is_err());
    if let Some(name) = name.and_then(Path::to_str).filter(|name| lab::invite::knows(name)) {
        return lab::finish(lab::invite::revoke(name, args.keep_jobs, &args.request));
    }
    revoke(args).unwrap_or_else(|error| exit::error(exit::USAGE, error))
}

fn issue(args: TokenArgs) -> Outcome {
    let (path, role) = args.secret_file.zip(args.role).expect("the parser demands both");
    let default = match role {
        Role::Own(_) | Role::Neighbour if !args.prefix.is_empty() => {
            return Err("--prefix is only for --role user".into());
        }
        Role::User if args.subject.is_none() => return Err("--role user needs --subject NAME".into()),
        Role::Own(_) | Role::User if args.slots.is_some() => return Err("--slots is only for --role neighbour".into()),
        Role::Own(_) | Role::User if args.confined => return Err("--confined is only for --role neighbour".into()),
        Role::Own(role) => TokenRequest::new(role),
        Role::User => TokenRequest::new(TokenRole::Client),
        Role::Neighbour => literal!(TokenRequest { ttl: NEIGHBOUR_TTL, ..TokenRequest::new(TokenRole::Client) }),
    };
    let ttl = args.ttl.unwrap_or(default.ttl);
    let request = literal!(TokenRequest { subject: args.subject, ttl, methods: args.method, ..default });
    let secret = read_secret(&path)?;
    let token = match role {
        Role::Own(_) => secret.issue(&request)?,
        Role::User => secret.issue_to_user(&request, args.prefix)?,
        Role::Neighbour => secret.issue_to_neighbour(&request, args.slots, args.confined)?,
    };
    let claims = AnyClaims::inspect(&token)?;
    // The id is what revokes a token that was given away or lost.
    let mut err = format!("token id: {}\n", claims.id());
    err += &format!("valid until: {}\n", Iso8601(Duration::from_secs(claims.expires())));
    if role == Role::Neighbour {
        err += "the other cluster starts its master with: --neighbour HOST:PORT,token-file=FILE\n";
    }
    Ok(CommandOutput { err, ..CommandOutput::line(token.expose(), exit::OK) }.print())
}

fn revoke(RevokeArgs { file, id, request, .. }: RevokeArgs) -> Outcome {
    let claims = match file {
        Some(path) if path == Path::new("-") => {
            let text = io::read_to_string(Decoder::new(io::stdin()).take(MAX_LINE_BYTES as u64))?;
            Some(AnyClaims::inspect(&Token::new(text))?)
        }
        Some(path) => {
            Some(read_any_token("FILE", &path).map_err(|error| format!("{error}{}", PROGRAM.substitute(NAMES)))?.1)
        }
        None => None,
    };
    let (claimed, expires) = claims.map(|claims| (claims.id().to_owned(), claims.expires())).unzip();
    let token_id = claimed.or(id).expect("the parser demands one of them");
    let done = format!("revoked token {token_id}");
    Ok(request.ask_group(Body::Auth(Box::new(Auth::Revoke { token_id, expires })), |_: AuthAnswer| done))
}

/// Creates the file of a new secret.
pub(crate) fn secret(path: &Path) -> u8 {
    match Secret::create(path) {
        Ok(_) => {
            let uses = "name it in --secret-file on each master, or in --seal-key-file to encrypt what a node stores";
            format!("created {}; {uses}", path.display()).into()
        }
        Err(error) => CommandOutput::error(format!("{error}; no secret was created")),
    }
    .print()
}
