//! `node admin backup` and `node admin restore`: the state of one master in a file.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use mutirao_builders::StartError;
use mutirao_client::files::remote;
use mutirao_store::backup::{self, Label, Restored};
use mutirao_store::{Owner, StateDir, default_base};
use serde_json::json;

use crate::cli::credentials::read_seal_key;
use crate::cli::node::option_source::read_file;
use crate::cli::node::options::RunArgs;
use crate::cli::node::run::Failure;
use crate::cli::node_args::RequestArgs;
use crate::cli::{exit, path};

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin backup ana.tar\n  node admin backup rui.tar --to 192.168.0.12:9101"
)]
pub(crate) struct BackupArgs {
    /// The backup, which only you can read. An existing file is replaced when the new one is complete
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin restore ana.tar\n  node admin restore ana.tar --config /etc/mutirao.toml"
)]
pub(crate) struct RestoreArgs {
    /// A file that the command backup has written
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    /// The port with which the master will be started [default: the one that it had]
    #[arg(long, env = "NODE_PORT", value_name = "PORT")]
    port: Option<u16>,

    /// The --data-dir with which the master will be started
    #[arg(long, env = "NODE_DATA_DIR", value_name = "DIR", value_parser = path::parser())]
    data_dir: Option<PathBuf>,

    /// Check that a sealed backup opens with this key
    #[arg(long, env = "NODE_SEAL_KEY_FILE", value_name = "FILE", value_parser = path::parser())]
    seal_key_file: Option<PathBuf>,

    /// The configuration file of the master, for its port and its data directory
    #[arg(long, env = "NODE_CONFIG", value_name = "FILE", value_parser = path::parser())]
    config: Option<PathBuf>,
}

pub(crate) fn backup(args: &BackupArgs) -> u8 {
    let name = args.file.display();
    match download(args) {
        Ok((label, bytes)) => {
            if !label.has_jobs {
                eprintln!(
                    "warning: this master keeps its jobs in memory (--durability memory), so the backup lacks them"
                );
            }
            let sealed = if label.sealed { "; it is sealed, and useless without the --seal-key-file" } else { "" };
            let master = args.request.to.to.to_string();
            let text = format!("saved the master at {master} to {name} ({bytes} bytes){sealed}");
            let fields = json!({"ADDRESS": master, "FILE": name.to_string(), "BYTES": bytes, "SEALED": label.sealed});
            args.request.form().either(text, &fields).print()
        }
        Err(error) => exit::error(exit::FAILURE, format!("no backup was made, and {name} is unchanged: {error}")),
    }
}

/// Fetches and checks a backup beside its file, and then gives it that name. Returns its label and size.
fn download(args: &BackupArgs) -> io::Result<(Label, u64)> {
    if fs::metadata(&args.file).is_ok_and(|it| !it.is_file()) {
        return Err(io::Error::other("it exists and is not a regular file"));
    }
    let folder = args.file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut part = tempfile::Builder::new().prefix(".mutirao-backup-").tempfile_in(folder)?;
    let bytes = remote(&args.request.to.only_first().open(), "/backup".to_owned()).stream("the backup", &mut part)?;
    part.rewind()?;
    let incomplete = |error| io::Error::other(format!("what the master sent is no backup: {error}; try again"));
    let label = backup::verify(BufReader::new(&part)).map_err(incomplete)?;
    part.as_file().sync_all()?;
    part.persist(&args.file)?;
    mutirao_os::sync_dir(folder)?;
    Ok((label, bytes))
}

pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    match put_in_place(args) {
        Ok(report) => {
            print!("{report}");
            exit::OK
        }
        Err(failure) => exit::error(failure.exit_code(), failure),
    }
}

/// Restores the backup where the master will look for its state. Returns the report for the user.
fn put_in_place(args: &RestoreArgs) -> Result<String, Failure> {
    let failed = |error: io::Error| {
        let text = format!("cannot restore {}: {error}. Nothing was deleted", args.file.display());
        Failure::Place { text, code: exit::FAILURE }
    };
    let open = || File::open(&args.file).map(BufReader::new).map_err(failed);
    let label = backup::label(open()?).map_err(failed)?;
    let config: Option<RunArgs> = args.config.as_deref().map(read_file).transpose().map_err(Failure::Options)?;
    let config = config.unwrap_or_default();
    let key = args.seal_key_file.as_deref().map(read_seal_key).transpose().map_err(Failure::Options)?;
    let port = args.port.or(config.port).unwrap_or(label.address.port());
    let base = args.data_dir.clone().or(config.data_dir).map_or_else(default_base, Ok).map_err(StartError::State)?;
    let owner = Owner::Master(SocketAddr::new(label.address.ip(), port));
    let dir = StateDir::find_for_restore(&base, owner).map_err(|error| match error {
        mutirao_store::StateError::InUse { dir, .. } => {
            let text = format!("a master is running on {}; stop it first. Nothing was changed", dir.display());
            Failure::Place { text, code: exit::STATE_IN_USE }
        }
        error => StartError::State(error).into(),
    })?;
    let Restored { label, replaced } = backup::restore(&dir, open()?, key.as_ref()).map_err(failed)?;
    let mut report = format!("restored the master of {} to {}\n", label.address, dir.path().display());
    if let Some(replaced) = replaced {
        report += &format!("the state that was there is now in {}; delete it when you are done\n", replaced.display());
    }
    let key = if label.sealed { " and its --seal-key-file" } else { "" };
    Ok(report + &format!("start the master as before, with --port {port}{key}\n"))
}
