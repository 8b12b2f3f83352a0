//! Prepares the cell of one confined run: its directories, its variables and its limits.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use mutirao_process::confine::{Cell, Confinement, missing_namespaces, place_of_homes};
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::slots::{CIRCLE, GUEST, ISOLATED};
use mutirao_wire::text::bytes_text;
use tempfile::TempDir;

use crate::{Context, allotment, set_unless_given};

/// A cell whose directories exist. Drop it when the command has ended.
pub(super) struct Stay {
    pub(super) cell: Cell,
    _dirs: [TempDir; 2],
    /// Where the command writes its only output and where that belongs, if an input has the usual name.
    output: Option<(TempDir, PathBuf)>,
}

impl Stay {
    /// Makes the cell, and sets the directory and the variables of the command. Fails if it cannot run in there.
    pub(super) fn new(terms: &Confinement, method: &str, command: &mut Command, run: &Context) -> io::Result<Stay> {
        let mut stay = Stay::apart(terms, method, command, run)?;
        let files = run.files().map(|files| files.dir.canonicalize()).transpose()?;
        let is_shared = |dir: PathBuf| terms.shared.iter().any(|shared| dir.starts_with(shared));
        match command.get_current_dir().filter(|dir| *dir != Path::new(".")) {
            None => _ = command.current_dir(files.as_deref().unwrap_or(&stay.cell.home)),
            Some(dir) if dir.canonicalize().is_ok_and(is_shared) => {}
            // In any other directory, a command such as `ls` would succeed with a wrong result.
            Some(dir) => {
                let advice = "send it with `--input . --output .`, or use `--workdir .` if it needs none";
                return Err(io::Error::other(format!("its directory {} is not shared; {advice}", dir.display())));
            }
        }
        stay.cell.own.splice(..0, files);
        let workspace = run.0.workspace.as_ref().map(|workspace| workspace.root.clone());
        if let Some((files, root)) = run.files().filter(|it| !it.output.starts_with(&it.dir)).zip(workspace.as_ref()) {
            // The worker writes in `root`, so the command must not be able to put links there.
            let place = private_dir_in(&root.canonicalize()?)?;
            set_unless_given(command, "OUTPUT", place.path().join(OUTPUT_FILE));
            stay.cell.own.push(place.path().to_owned());
            stay.output = Some((place, files.output.clone()));
        }
        stay.cell.workspace = workspace;
        stay.cell.devices = devices(command, run)?;
        stay.cell.memory = run.memory_limit().unwrap_or(stay.cell.memory);
        Ok(stay)
    }

    /// A cell that may outlast the run. It has none of its files and devices, and at least the usual memory.
    pub(super) fn apart(terms: &Confinement, method: &str, command: &mut Command, run: &Context) -> io::Result<Stay> {
        let for_slots = |limit: u64| limit.saturating_mul(run.slots().into());
        let memory = run.memory_limit().unwrap_or(for_slots(terms.limits.usual_memory));
        if memory > for_slots(terms.limits.memory) {
            let limit = bytes_text(for_slots(terms.limits.memory));
            return Err(io::Error::other(format!("it asks for more memory than {limit} (--guest-limit)")));
        }
        run.0.cap_memory(for_slots(terms.limits.memory));
        let home = private_dir_in(&place_of_homes())?;
        command.env("HOME", home.path()).env("TMPDIR", home.path());
        let may_run_unconfined = matches!(method, GUEST | CIRCLE | ISOLATED);
        if may_run_unconfined {
            // Refusals are recognised by their English words. This changes only messages, not numbers or sorting.
            command.env("LANGUAGE", "C");
        }
        let scratch = private_dir_in(&place_of_homes())?;
        let cell = Cell {
            scratch: scratch.path().to_owned(),
            has_namespaces: missing_namespaces().is_none(),
            home: home.path().to_owned(),
            own: vec![home.path().to_owned()],
            workspace: None,
            shared: terms.shared.clone(),
            devices: Vec::new(),
            has_network: terms.has_network,
            is_guest: matches!(method, GUEST | CIRCLE),
            may_run_unconfined,
            memory: memory.max(for_slots(terms.limits.usual_memory)),
            disk: for_slots(terms.limits.disk),
            processes: for_slots(terms.limits.processes),
        };
        Ok(Stay { cell, _dirs: [home, scratch], output: None })
    }

    /// Lets a cell from [`Stay::apart`] run another command, which writes in `dir`. A home lasts only for one command.
    pub(super) fn renew(&mut self, dir: &Path) -> io::Result<()> {
        let dirs = [private_dir_in(&place_of_homes())?, private_dir_in(&place_of_homes())?];
        [self.cell.home, self.cell.scratch] = dirs.each_ref().map(|dir| dir.path().to_owned());
        self._dirs = dirs;
        self.cell.write_only_in(dir);
        Ok(())
    }
}

impl Drop for Stay {
    fn drop(&mut self) {
        if let Some((place, output)) = &self.output {
            // This fails if the command has written no such output.
            let _: io::Result<()> = fs::rename(place.path().join(OUTPUT_FILE), output);
        }
    }
}

/// The device files of the run's GPUs, which the command is told to use. Tests name a stand-in for `/dev` in
/// `MUTIRAO_DEVICES`.
fn devices(command: &mut Command, run: &Context) -> io::Result<Vec<PathBuf>> {
    let Some(wanted) = run.0.allotment.as_deref().and_then(allotment::gpus) else { return Ok(Vec::new()) };
    let dir = PathBuf::from(env::var_os("MUTIRAO_DEVICES").unwrap_or("/dev".into()));
    let devices = super::gpus::find(wanted.as_deref(), &dir, "/proc/driver/nvidia/gpus".as_ref())?;
    command.envs(devices.visible.map(|visible| (allotment::DEVICES, visible)));
    Ok(devices.files)
}

fn private_dir_in(place: &Path) -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix("mutirao-").rand_bytes(12).tempdir_in(place)
}
