//! `node admin backup` and `node admin restore`: save a master's state and its lab's credentials to a file, and restore
//! them.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use mutirao_builders::StartError;
use mutirao_client::files::remote;
use mutirao_client::user_files::{OldVersionPolicy, UserFiles, canonical, canonical_parent};
use mutirao_os::{PROGRAM, sync_dir};
use mutirao_store::backup::{self, BackupInfo, BackupLabel, LabFiles, RestoreOutcome};
use mutirao_store::{Owner, StateDir, StateError, default_base};
use serde_json::json;

use crate::cli::credentials::read_seal_key;
use crate::cli::lab::backup::LocalLabMaster;
use crate::cli::node::option_source::read_file;
use crate::cli::node::options::RunArgs;
use crate::cli::node::run::NodeRunError;
use crate::cli::node_args::RequestArgs;
use crate::cli::{exit, lab, path};

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin backup ana.tar\n  node admin backup rui.tar --to 192.168.0.12:9101"
)]
pub(crate) struct BackupArgs {
    /// File to write, readable only by you. An existing file is replaced when the new one is complete
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    /// Omit the lab's secret, keys and members; a backup made on the master's machine normally includes them
    #[arg(long)]
    without_credentials: bool,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Args, Debug)]
#[command(
    after_long_help = "Examples:\n  node admin restore ana.tar\n  node admin restore ana.tar --config /etc/mutirao.toml"
)]
pub(crate) struct RestoreArgs {
    /// A file written by `admin backup`
    #[arg(value_name = "FILE", value_parser = path::parser())]
    file: PathBuf,

    /// The port with which the master will be started [default: the one that it had]
    #[arg(long, env = "NODE_PORT", value_name = "PORT")]
    port: Option<u16>,

    /// The --data-dir with which the master will be started, or that of `mutirao up` for a lab
    #[arg(long, env = "NODE_DATA_DIR", value_name = "DIR", value_parser = path::parser())]
    data_dir: Option<PathBuf>,

    /// Check that an encrypted backup opens with this key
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
                    "warning: this master keeps its jobs in memory (--durability memory), so the backup does not \
                     include them"
                );
            }
            let encryption_note = match label.encrypted {
                true if label.has_credentials => "; its jobs are encrypted, and need the --seal-key-file",
                true => "; it is encrypted, and cannot be restored without the --seal-key-file",
                false => "",
            };
            let master = args.request.to.to.to_string();
            let lab = match label {
                BackupLabel { has_credentials: true, .. } => {
                    "\nKeep this file secret, and on another machine. It has the lab's credentials in clear text: \
                     whoever reads it can run any command on the lab's machines."
                }
                BackupLabel { belongs_to_lab: true, .. } => {
                    "\n\
                     This backup has no credentials, so it cannot bring the lab back on a new machine. To include \
                     them, type `mutirao admin backup FILE` on the master's own machine."
                }
                _ => "",
            };
            let text = format!(
                "saved the master at {master} to {name} ({bytes} bytes){encryption_note}{}",
                PROGRAM.substitute(lab)
            );
            let fields = json!({"ADDRESS": master, "FILE": name.to_string(), "BYTES": bytes, "SEALED": label.encrypted, "SECRET": label.has_credentials});
            args.request.style().text_or_json(text, &fields).print()
        }
        Err(error) => exit::error(exit::FAILURE, format!("no backup was made, and {name} is unchanged: {error}")),
    }
}

/// Downloads a backup to a temporary file, verifies it, and renames it to the target. Returns its label and size.
fn download(args: &BackupArgs) -> io::Result<(BackupLabel, u64)> {
    if fs::metadata(&args.file).is_ok_and(|it| !it.is_file()) {
        return Err(io::Error::other("the path exists and is not a regular file"));
    }
    let folder = args.file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut part = tempfile::Builder::new().prefix(".mutirao-backup-").tempfile_in(folder)?;
    remote(&args.request.to.only_first().open(), "/backup".to_owned()).stream("the backup", &mut part)?;
    part.rewind()?;
    let incomplete = |error| io::Error::other(format!("the master sent an invalid backup: {error}; try again"));
    let contents = BackupInfo::read(BufReader::new(&part)).map_err(incomplete)?;
    let own = LocalLabMaster::find().filter(|own| contents.matches_state_dir(&own.dir));
    let mut label = contents.label;
    if own.is_some() || lab::stored::credentials_for(std::slice::from_ref(&args.request.to.to), false).is_some() {
        let files = match own {
            Some(own) if !args.without_credentials => {
                own.files().map_err(|error| io::Error::other(error.to_string()))?
            }
            _ => LabFiles::new(),
        };
        label = backup::add_lab(&mut part, label, &files)?;
    }
    let bytes = part.as_file().metadata()?.len();
    part.as_file().sync_all()?;
    // Keep a replaced backup in the trash only until the next replacement, so that daily backups to the same file do
    // not fill the trash. Any other file is kept for the usual time.
    let is_backup = fs::File::open(&args.file).is_ok_and(|old| BackupInfo::read(BufReader::new(old)).is_ok());
    let retention = if is_backup { OldVersionPolicy::Output } else { OldVersionPolicy::Trash };
    UserFiles::default().rename(&canonical(part.path()), &canonical_parent(&args.file), retention)?;
    sync_dir(folder)?;
    Ok((label, bytes))
}

pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    match restore_backup(args) {
        Ok(report) => {
            println!("{report}");
            exit::OK
        }
        Err(failure) => exit::error(failure.exit_code(), failure),
    }
}

fn refusal(text: String) -> NodeRunError {
    NodeRunError::StateDir { text, code: exit::FAILURE }
}

impl RestoreArgs {
    fn failed(&self, error: io::Error) -> NodeRunError {
        refusal(format!("cannot restore {}: {error}. Nothing was deleted", self.file.display()))
    }

    fn open(&self) -> io::Result<BufReader<File>> {
        File::open(&self.file).map(BufReader::new)
    }
}

/// Restores a backup into the master's state directory. Returns a message with the next steps for the user.
fn restore_backup(args: &RestoreArgs) -> Result<String, NodeRunError> {
    let contents = args.open().and_then(BackupInfo::read).map_err(|error| args.failed(error))?;
    let label = &contents.label;
    let config: Option<RunArgs> = args.config.as_deref().map(read_file).transpose().map_err(NodeRunError::Options)?;
    let config = config.unwrap_or_default();
    let port = args.port.or(config.port).unwrap_or(label.address.port());
    let owner = |port| Owner::Master(SocketAddr::new(label.address.ip(), port));
    let own = LocalLabMaster::find();
    let data_dir = args.data_dir.clone().or(config.data_dir);
    let other_dir = data_dir.as_deref().filter(|dir| !own.as_ref().is_some_and(|own| own.is_at(dir)));
    let is_beside_lab = args.config.is_some() || other_dir.is_some() && own.as_ref().is_some_and(LocalLabMaster::is_up);
    if label.has_credentials && !is_beside_lab {
        let state = |base: &Path, port| restore_state(args, base, owner(port)).map_err(Box::from);
        let outcome = lab::backup::restore(&contents, args.port, other_dir, state);
        return outcome.map_err(|error| {
            error.downcast::<NodeRunError>().map_or_else(|other| refusal(other.to_string()), |known| *known)
        });
    }
    let base = data_dir.clone().map_or_else(default_base, Ok).map_err(StartError::State)?;
    if other_dir.is_none() && args.config.is_none() {
        match own {
            Some(own)
                if data_dir.is_some()
                    || contents.matches_state_dir(&own.dir)
                    || label.belongs_to_lab && !own.has_state =>
            {
                restore_state(args, &own.dir, owner(port))?;
                return Ok(format!("to start the lab, run `{PROGRAM} up`"));
            }
            Some(own) if !contents.matches_any_master(&base) => {
                return Err(refusal(format!(
                    "the backup may not belong to this machine's lab. To replace the jobs of the lab, add --data-dir {}. For a \
                 master that you start by hand, add --data-dir {}. Nothing was changed",
                    own.dir.display(),
                    base.display()
                )));
            }
            None if label.belongs_to_lab => {
                return Err(refusal(format!(
                    "this backup does not include the credentials of its lab; use one that was made on the master's \
                     own machine. To get only its jobs into a new lab, type `{PROGRAM} up` and `{PROGRAM} down`, and \
                     restore it again. Nothing was changed"
                )));
            }
            _ => {}
        }
    }
    restore_state(args, &base, owner(port))?;
    let key = if label.encrypted { " and its --seal-key-file" } else { "" };
    Ok(format!("start the master as before, with --port {port}{key}; `{PROGRAM} up` does not use this directory"))
}

/// Describes why a command cannot lock the state directory of a master that should be stopped.
pub(super) fn locking_error(error: StateError) -> NodeRunError {
    match error {
        StateError::InUse { dir, .. } => {
            let dir = dir.display();
            let text =
                format!("a master is running with the state directory {dir}; stop it first. Nothing was changed");
            NodeRunError::StateDir { text, code: exit::STATE_IN_USE }
        }
        error => StartError::State(error).into(),
    }
}

/// Restores the master's state below `base`, and prints a report.
fn restore_state(args: &RestoreArgs, base: &Path, owner: Owner<'_>) -> Result<(), NodeRunError> {
    let key = args.seal_key_file.as_deref().map(read_seal_key).transpose().map_err(NodeRunError::Options)?;
    let dir = StateDir::find_for_restore(base, owner).map_err(locking_error)?;
    let restored = args.open().and_then(|file| backup::restore(&dir, file, key.as_ref()));
    let RestoreOutcome { label, replaced } = restored.map_err(|error| args.failed(error))?;
    println!("restored the master of {} to {}", label.address, dir.path().display());
    println!(
        "running jobs that have files will start again (from a checkpoint, if the backup has one), because their \
         output files may be missing from the backup"
    );
    if let Some(replaced) = replaced {
        println!("the previous state was moved to {}; delete it when you are done", replaced.display());
    }
    Ok(())
}
