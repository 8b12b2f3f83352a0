//! Prepares the sandbox of one run: its directories, variables and limits.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use mutirao_process::sandbox::{SandboxPolicy, SandboxSpec, homes_dir, missing_namespaces};
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::slots::{CIRCLE_METHOD, GUEST_METHOD, ISOLATED_METHOD};
use mutirao_wire::text::bytes_text;
use tempfile::TempDir;

use crate::{Context, resources, set_unless_given};

/// A sandbox specification with the temporary directories that it names. Drop it when the command has exited.
pub(super) struct SandboxDirs {
    pub(super) spec: SandboxSpec,
    _dirs: [TempDir; 2],
    /// The temporary directory in which the command writes `$OUTPUT`, and the path to which that file is moved
    /// afterwards. Set only if an input already has the default output name.
    output: Option<(TempDir, PathBuf)>,
}

impl SandboxDirs {
    /// Creates the sandbox, and sets the command's directory and variables. Fails if the command cannot run in it.
    pub(super) fn new(
        policy: &SandboxPolicy,
        method: &str,
        command: &mut Command,
        run: &Context,
    ) -> io::Result<SandboxDirs> {
        let mut dirs = SandboxDirs::detached(policy, method, command, run)?;
        let files = run.files().map(|files| files.dir.canonicalize()).transpose()?;
        let is_shared = |dir: PathBuf| policy.shared.iter().any(|shared| dir.starts_with(shared));
        match command.get_current_dir().filter(|dir| *dir != Path::new(".")) {
            None => _ = command.current_dir(files.as_deref().unwrap_or(&dirs.spec.home)),
            Some(dir) if dir.canonicalize().is_ok_and(is_shared) => {}
            // Refuse a directory that is not shared. Running elsewhere instead would let a command such as `ls` succeed
            // with a wrong result.
            Some(dir) => {
                let advice = "send it with --project, or use `--workdir .` if the job needs no files";
                return Err(io::Error::other(format!("the job's directory {} is not shared; {advice}", dir.display())));
            }
        }
        dirs.spec.writable.splice(..0, files);
        let workspace = run.0.workspace.as_ref().map(|workspace| workspace.root.clone());
        if let Some((files, root)) = run.files().filter(|it| !it.output.starts_with(&it.dir)).zip(workspace.as_ref()) {
            // The worker writes in `root`, so the command must not be able to put links there. Give it a subdirectory
            // for its output instead.
            let output_dir = private_dir_in(&root.canonicalize()?)?;
            set_unless_given(command, "OUTPUT", output_dir.path().join(OUTPUT_FILE));
            dirs.spec.writable.push(output_dir.path().to_owned());
            dirs.output = Some((output_dir, files.output.clone()));
        }
        dirs.spec.workspace = workspace;
        dirs.spec.devices = devices(command, run)?;
        dirs.spec.memory = run.memory_limit().unwrap_or(dirs.spec.memory);
        Ok(dirs)
    }

    /// Creates a sandbox that may outlive the run. It has no access to the run's files and devices, and its memory
    /// limit is at least the policy's default.
    pub(super) fn detached(
        policy: &SandboxPolicy,
        method: &str,
        command: &mut Command,
        run: &Context,
    ) -> io::Result<SandboxDirs> {
        let for_slots = |limit: u64| limit.saturating_mul(run.slots().into());
        let default_memory = for_slots(policy.limits.default_memory).max(run.0.reserved_memory().unwrap_or(0));
        let memory = run.memory_limit().unwrap_or(default_memory);
        if memory > for_slots(policy.limits.memory) {
            let limit = bytes_text(for_slots(policy.limits.memory));
            return Err(io::Error::other(format!(
                "the job requests more memory than {limit} (--guest-limit); lower --memory, or ask the \
                 worker's owner to raise that limit"
            )));
        }
        run.0.cap_memory(for_slots(policy.limits.memory));
        let home = private_dir_in(&homes_dir())?;
        command.env("HOME", home.path()).env("TMPDIR", home.path());
        let may_run_unsandboxed = matches!(method, GUEST_METHOD | CIRCLE_METHOD | ISOLATED_METHOD);
        if may_run_unsandboxed {
            // Denials are recognised by their English messages. `LANGUAGE` affects only messages, not number formats or
            // sorting.
            command.env("LANGUAGE", "C");
        }
        let scratch = private_dir_in(&homes_dir())?;
        let sandbox = SandboxSpec {
            scratch: scratch.path().to_owned(),
            has_namespaces: missing_namespaces().is_none(),
            home: home.path().to_owned(),
            writable: vec![home.path().to_owned()],
            workspace: None,
            shared: policy.shared.clone(),
            devices: Vec::new(),
            has_network: policy.has_network,
            is_guest: matches!(method, GUEST_METHOD | CIRCLE_METHOD),
            may_run_unsandboxed,
            memory: memory.max(for_slots(policy.limits.default_memory)),
            disk: for_slots(policy.limits.disk),
            processes: for_slots(policy.limits.processes),
        };
        Ok(SandboxDirs { spec: sandbox, _dirs: [home, scratch], output: None })
    }

    /// Reuses a sandbox from [`SandboxDirs::detached`] for another command, which writes in `dir`. Each command needs a
    /// new home directory.
    pub(super) fn renew(&mut self, dir: &Path) -> io::Result<()> {
        let dirs = [private_dir_in(&homes_dir())?, private_dir_in(&homes_dir())?];
        [self.spec.home, self.spec.scratch] = dirs.each_ref().map(|dir| dir.path().to_owned());
        self._dirs = dirs;
        self.spec.restrict_writes_to(dir);
        Ok(())
    }
}

impl Drop for SandboxDirs {
    fn drop(&mut self) {
        if let Some((dir, output)) = &self.output {
            // Ignore the error, which occurs if the command did not write `$OUTPUT`.
            let _: io::Result<()> = fs::rename(dir.path().join(OUTPUT_FILE), output);
        }
    }
}

/// Returns the device files of the run's GPUs, and sets the command's `CUDA_VISIBLE_DEVICES` to match. Tests override
/// `/dev` with `MUTIRAO_DEVICES`.
fn devices(command: &mut Command, run: &Context) -> io::Result<Vec<PathBuf>> {
    let Some(wanted) = run.0.grant.as_deref().and_then(resources::gpus) else { return Ok(Vec::new()) };
    let dir = PathBuf::from(env::var_os("MUTIRAO_DEVICES").unwrap_or("/dev".into()));
    let devices = super::gpus::find(wanted.as_deref(), &dir, "/proc/driver/nvidia/gpus".as_ref())?;
    command.envs(devices.visible.map(|visible| (resources::DEVICES, visible)));
    Ok(devices.files)
}

fn private_dir_in(dir: &Path) -> io::Result<TempDir> {
    private_dir_with("mutirao-", dir)
}

pub(super) fn private_dir_with(prefix: &str, dir: &Path) -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix(prefix).rand_bytes(12).tempdir_in(dir)
}
