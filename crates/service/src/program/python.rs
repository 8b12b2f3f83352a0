//! Provides the Python module `mutirao` to service programs that import it, so that it need not be installed.

use std::process::Command;
use std::{env, fs, io};

use tempfile::TempDir;

use super::manifest::ProgramManifest;

/// The text of `mutirao.py`.
pub const PYTHON_MODULE: &str = include_str!("../../../../python/mutirao/_service.py");

/// If the command names a Python file that imports the module, writes the module to a temporary directory and appends
/// that to `PYTHONPATH`. A copy next to the program takes precedence, so a failure here is only logged.
pub(super) fn provide(manifest: &ProgramManifest, command: &mut Command) -> Option<TempDir> {
    let scripts = manifest.files().filter(|file| file.extension().is_some_and(|extension| extension == "py"));
    let imports = |text: String| text.lines().any(|line| line.contains("import") && line.contains("mutirao"));
    if !scripts.flat_map(fs::read_to_string).any(imports) {
        return None;
    }
    let name = &manifest.offer.name;
    write(manifest, command)
        .inspect_err(|error| {
            log::warn!("service {name}: cannot write mutirao.py, so `import mutirao` may fail in its program: {error}")
        })
        .ok()
}

fn write(manifest: &ProgramManifest, command: &mut Command) -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    // Other users must not be able to put code in this directory, whatever the umask is.
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let directory = builder.prefix("mutirao-python-").tempdir()?;
    fs::write(directory.path().join("mutirao.py"), PYTHON_MODULE)?;
    let before = manifest.env.get("PYTHONPATH").map(Into::into).or_else(|| env::var_os("PYTHONPATH"));
    let paths = before.iter().flat_map(env::split_paths).chain([directory.path().to_owned()]);
    command.env("PYTHONPATH", env::join_paths(paths).map_err(io::Error::other)?);
    Ok(directory)
}
