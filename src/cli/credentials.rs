//! The token and certificate options of commands that contact a node. They are loaded once, before the command runs,
//! and are used for all its connections.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use mutirao_auth::{AnyClaims, Claims, Secret, SecretError, TokenError, TokenRequest, TokenRole, inspect};
use mutirao_cli_support::options::{OptionError, check};
use mutirao_client::credentials::{Credentials, TokenSource};
use mutirao_files::scan::CREDENTIALS_IN_USE;
use mutirao_store::SealKey;
use mutirao_transport::expiry;
use mutirao_transport::{CertificateFiles, Certificates, TokenFile};
use mutirao_wire::{Address, Token};

use crate::cli::node::options::complete;
use crate::cli::{lab, node_args, path};

/// The heading of these options in the help.
pub(crate) const HEADING: &str = "Credentials";

/// The lifetime of a token issued for a single connection. It also bounds how far the node's clock may be ahead.
const SHORT_TTL: Duration = Duration::from_secs(600);

#[derive(Args, Debug, Default)]
#[command(next_help_heading = HEADING, mut_args = complete)]
pub(crate) struct CredentialArgs {
    /// Token file for a secured node [default: the token in NODE_TOKEN]
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    token_file: Option<PathBuf>,

    /// Cluster secret, to act as an admin without a token
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    secret_file: Option<PathBuf>,

    /// Use TLS, and trust the certificate authorities in this file (PEM)
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_ca: Option<PathBuf>,

    /// Client certificate (PEM), if the node requires one
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_cert: Option<PathBuf>,

    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    tls_key: Option<PathBuf>,

    /// Send the token to another machine even without TLS. For trusted networks only
    #[arg(long, value_name = "BOOL")]
    insecure: Option<bool>,

    /// Whether the token file and the secret file were typed. They then override the environment.
    #[arg(skip)]
    typed: [bool; 2],

    /// The masters that the command asks.
    #[arg(skip)]
    asked: Vec<Address>,

    /// The address that the command asks because it was given none.
    #[arg(skip)]
    assumed: Option<Address>,

    /// Whether the command may contact a server that is not one of our masters, such as a student's program. Such a
    /// server must receive only the command's own requests, so it is not probed to see whether it belongs to the lab.
    #[arg(skip)]
    asks_others: bool,
}

impl CredentialArgs {
    /// Adds the credential options to every command that contacts a node, that is, every command with `--to`.
    pub(crate) fn add_to(command: Command) -> Command {
        let options = CredentialArgs::augment_args(Command::new(HEADING));
        CredentialArgs::add_from(&options, command)
    }

    fn add_from(options: &Command, command: Command) -> Command {
        let command = command.mut_subcommands(|below| CredentialArgs::add_from(options, below));
        if command.get_arguments().all(|arg| arg.get_long() != Some("to")) {
            return command;
        }
        // `class record` has an `--insecure` of its own.
        let is_new = |new: &&Arg| command.get_arguments().all(|own| own.get_id() != new.get_id());
        let added = Vec::from_iter(options.get_arguments().filter(is_new));
        command.args(added)
    }

    /// Extracts the credential options of the invoked subcommand. Returns `None` if it does not contact a node.
    pub(crate) fn from_matches(command: &Command, matches: &ArgMatches) -> Option<CredentialArgs> {
        if let Some((name, below)) = matches.subcommand() {
            let mut args = CredentialArgs::from_matches(command.find_subcommand(name)?, below)?;
            args.asks_others |= ["class", "proxy", "send", "load"].contains(&name);
            return Some(args);
        }
        command.get_arguments().find(|arg| arg.get_help_heading() == Some(HEADING))?;
        let typed = ["token_file", "secret_file"].map(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        Some(CredentialArgs {
            typed,
            asked: node_args::target_addresses(matches),
            assumed: node_args::assumed_address(matches),
            ..CredentialArgs::from_arg_matches(matches).ok()?
        })
    }

    /// Credential options that select only the credentials that this machine, as a lab member, has stored for `master`.
    pub(crate) fn stored_for(master: Address) -> CredentialArgs {
        CredentialArgs { asked: vec![master], ..CredentialArgs::default() }
    }

    /// Reads the credential files, and makes the result available through [`current`].
    pub(crate) fn load(mut self) -> Result<(), OptionError> {
        check(self.typed != [true; 2], || TOKEN_AND_SECRET_ERROR.to_owned())?;
        check(self.tls_cert.is_none() || self.tls_ca.is_some(), || {
            "--tls-cert needs --tls-ca, to check the certificate of the node".to_owned()
        })?;
        if let Some(address) = self.assumed.take() {
            mutirao_client::connection::assume_address(address);
        }
        // Set up a logger for expiry warnings: these commands have no log of their own.
        let _: Result<(), log::SetLoggerError> = env_logger::Builder::new()
            .filter_module(expiry::LOG, log::LevelFilter::Warn)
            .format(|out, record| writeln!(out, "warning: {}", record.args()))
            .try_init();
        let files = [&self.token_file, &self.secret_file, &self.tls_key].into_iter().flatten();
        // Read only regular files, because a pipe can be read only once.
        CREDENTIALS_IN_USE
            .get_or_init(|| files.filter(|path| path.is_file()).filter_map(|path| fs::read(path).ok()).collect());
        let mut login = self.login()?;
        let tries_unknown = !self.asks_others && login.is_none() && self.tls_ca.is_none();
        if let Some((authority, token)) = lab::stored::credentials_for(&self.asked, tries_unknown) {
            // Only send the stored token to servers certified by the lab's own CA.
            let trusted = self.tls_ca.get_or_insert(authority.clone());
            if login.is_none() && fs::read(trusted).ok() == fs::read(authority).ok() {
                login = CredentialArgs::login_with(Some(token), None)?;
            }
        }
        let certificates = certificates(self.tls_cert, self.tls_key, self.tls_ca, false)?;
        if let Some(TokenSource::File(token)) = &login {
            token.warn_of_expiry();
        }
        certificates.iter().for_each(Certificates::warn_of_expiry);
        mutirao_cli_support::credentials::set(Credentials {
            login,
            certificates,
            is_insecure: self.insecure == Some(true),
        });
        Ok(())
    }

    /// Builds the login for a command that declares its own credential options and has already read the secret.
    pub(crate) fn login_with(
        token_file: Option<PathBuf>,
        secret: Option<Secret>,
    ) -> Result<Option<TokenSource>, OptionError> {
        Ok(CredentialArgs { token_file, ..CredentialArgs::default() }.login()?.or(secret.map(admin_login)))
    }

    fn login(&self) -> Result<Option<TokenSource>, OptionError> {
        let [_, prefers_secret] = self.typed;
        if let Some(path) = self.token_file.clone().filter(|_| !prefers_secret) {
            let first = read_client_token("--token-file", &path)?;
            return Ok(Some(TokenSource::File(follow_token(first, Some(path))?)));
        }
        if let Some(token) = env::var("NODE_TOKEN").ok().filter(|text| !text.is_empty() && !prefers_secret) {
            let token = Token::new(token);
            match check_for_client(&token) {
                Ok(()) => return Ok(Some(TokenSource::File(follow_token(token, None)?))),
                // The variable may hold another program's password, which must not be sent to a node.
                Err(error) => eprintln!("warning: ignoring NODE_TOKEN: {error}"),
            }
        }
        Ok(self.secret_file.as_deref().map(read_secret).transpose()?.map(admin_login))
    }
}

fn admin_login(secret: Secret) -> TokenSource {
    let request = TokenRequest { ttl: SHORT_TTL, ..TokenRequest::new(TokenRole::Admin) };
    TokenSource::Renewed(Arc::new(move || secret.issue(&request).expect("the request is valid")))
}

pub(crate) const TOKEN_AND_SECRET_ERROR: &str =
    "--token-file cannot be combined with --secret-file; expected only one of them";

/// Loads the files of `--tls-cert`, `--tls-key` and `--tls-ca`. `None` if there are none.
pub(crate) fn certificates(
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    authority: Option<PathBuf>,
    clients_optional: bool,
) -> Result<Option<Certificates>, OptionError> {
    check(certificate.is_some() == key.is_some(), || "--tls-cert and --tls-key must be used together".into())?;
    let files = CertificateFiles { identity: certificate.zip(key), authority, clients_optional };
    (files != Certificates::files()).then(|| files.load()).transpose().map_err(|error| OptionError(error.to_string()))
}

pub(crate) fn read_secret(path: &Path) -> Result<Secret, OptionError> {
    Secret::watch(path).map_err(|error| secret_error("--secret-file", path, &error))
}

pub(crate) fn read_seal_key(path: &Path) -> Result<SealKey, OptionError> {
    SealKey::read(path).map_err(|error| secret_error("--seal-key-file", path, &error))
}

fn secret_error(option: &str, path: &Path, error: &SecretError) -> OptionError {
    match error {
        SecretError::File(..) => OptionError(format!("{option} {error}")),
        _ => OptionError(format!("{option} {}: {error}", path.display())),
    }
}

/// Watches the file that a token was read from, if any, for replacements.
pub(crate) fn follow_token(token: Token, path: Option<PathBuf>) -> Result<TokenFile, OptionError> {
    TokenFile::follow(token, path)
        .map_err(|error| OptionError(format!("cannot watch the token file for changes: {error}")))
}

/// Rejects invalid tokens and neighbour tokens.
fn check_for_client(token: &Token) -> Result<(), TokenError> {
    match AnyClaims::inspect(token)? {
        AnyClaims::User(_) => Ok(()),
        _ => inspect(token).map(drop),
    }
}

fn read_client_token(option: &str, path: &Path) -> Result<Token, OptionError> {
    let (token, _) = read_any_token(option, path)?;
    check_for_client(&token).map_err(|error| OptionError(format!("{option} {}: {error}", path.display())))?;
    Ok(token)
}

/// Like [`read_any_token`], but rejects neighbour and user tokens.
pub(crate) fn read_token(option: &str, path: &Path) -> Result<(Token, Claims), OptionError> {
    let (token, _) = read_any_token(option, path)?;
    let claims = inspect(&token).map_err(|error| OptionError(format!("{option} {}: {error}", path.display())))?;
    Ok((token, claims))
}

/// Reads a token from a file. Any other content is rejected, so that a secret passed to the wrong option is never sent.
pub(crate) fn read_any_token(option: &str, path: &Path) -> Result<(Token, AnyClaims), OptionError> {
    check(AnyClaims::inspect(&Token::new(path.to_string_lossy())).is_err(), || {
        format!("{option}: expected the name of a file, not the token itself: other users can see command lines")
    })?;
    TokenFile::read(path).map_err(|what| OptionError(format!("{option} {}: {what}", path.display())))
}
