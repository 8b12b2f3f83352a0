//! Runs the user's micromamba with the user's configuration. It installs and downloads only into a scratch directory.

use std::collections::HashMap;
use std::env::consts::EXE_SUFFIX;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use mutirao_client::files::bundle::archive_stem;
use mutirao_files::local::{hash_file, with_path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use walkdir::{DirEntry, WalkDir};

use super::environment_file::{EXPLICIT, EnvironmentFile, expand_variables, read_text};
use super::solved_list::{Package, in_install_order, min_glibc};
use crate::managers::tool;
use crate::{DownloadProgress, SoftwareReporter};

const MISSING: &str = "micromamba is needed on this machine: put it on PATH or name it in MAMBA_EXE. To get it, see \
    https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html";

/// The user's micromamba, with the scratch directory in which it works.
pub(crate) struct Micromamba {
    pub(crate) program: PathBuf,
    pub(crate) scratch: PathBuf,
    pub(crate) reporter: SoftwareReporter,
    info: MicromambaInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MicromambaInfo {
    #[serde(rename = "package cache")]
    caches: Vec<PathBuf>,
    #[serde(rename = "populated config files")]
    configuration: Vec<PathBuf>,
    #[serde(rename = "virtual packages")]
    system: Vec<String>,
    #[serde(rename = "libmamba version")]
    version: String,
}

/// Locates the user's micromamba executable.
pub(crate) fn program() -> Option<PathBuf> {
    // Miniforge sets `MAMBA_EXE` to its `mamba`, which cannot be sent to workers without its libraries.
    let named = env::var_os("MAMBA_EXE").map(PathBuf::from);
    let named = named.filter(|path| path.file_stem().is_some_and(|stem| stem != "mamba"));
    let dirs = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&dirs).map(|dir| dir.join(format!("micromamba{EXE_SUFFIX}")));
    named.into_iter().chain(on_path).find(|path| path.is_file())
}

/// Has the user's pixi or conda download micromamba, and returns its path. `None` if there is neither.
fn download(scratch: &Path, reporter: SoftwareReporter) -> Option<io::Result<PathBuf>> {
    let what = "getting micromamba, which installs the packages on workers";
    if let Some(pixi) = tool("pixi") {
        let mut command = Command::new(pixi);
        command.args(["exec", "--spec", "micromamba", "--", "sh", "-c", "command -v micromamba"]);
        return Some(reporter.run(what, &mut command).map(|path| path.trim().into()));
    }
    let mut command = Command::new(tool("conda")?);
    let prefix = scratch.join("installer");
    command.args(["create", "--yes", "--no-deps", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
    command.arg("micromamba").env("CONDA_REGISTER_ENVS", "false");
    Some(reporter.run(what, &mut command).map(|_| prefix.join("bin/micromamba")))
}

/// Parses micromamba's JSON output. Up to version 2.5, it prints `null` for an empty list.
pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    fn drop_nulls(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(drop_nulls),
            Value::Object(members) => {
                members.retain(|_, member| !member.is_null());
                members.values_mut().for_each(drop_nulls);
            }
            _ => {}
        }
    }
    let mut value = serde_json::from_str(text)?;
    drop_nulls(&mut value);
    serde_json::from_value(value)
}

/// Restores a masked path from the `known` paths. micromamba mistakes whatever follows `/t/` for a token and prints
/// asterisks, even in `/home/t/name`.
pub(crate) fn unmasked(path: &str, known: &[String]) -> String {
    let Some((before, after)) = path.split_once("/t/*****") else { return path.to_owned() };
    let dir = format!("{before}/t/");
    let name = known.iter().find_map(|known| known.strip_prefix(&dir)?.split('/').next());
    let rest = after.trim_start_matches(|letter| letter != '/');
    name.map_or_else(|| path.to_owned(), |name| format!("{before}/t/{name}{rest}"))
}

impl Micromamba {
    /// Finds micromamba and queries its configuration. If it is missing, the error says how to install it.
    pub(crate) fn find(scratch: &Path, reporter: SoftwareReporter) -> io::Result<Micromamba> {
        let program =
            program().map(Ok).or_else(|| download(scratch, reporter)).ok_or_else(|| io::Error::other(MISSING))?;
        let program = std::path::absolute(program.map_err(|error| io::Error::other(format!("{MISSING}\n{error}")))?)?;
        let info = reporter.run("starting micromamba", Command::new(&program).args(["info", "--json"]))?;
        let invalid =
            |_| io::Error::other(format!("unexpected output from {}; check that it is micromamba", program.display()));
        let mut info: MicromambaInfo = parse(&info).map_err(invalid)?;
        let variables = ["HOME", "CONDARC", "MAMBARC", "MAMBA_ROOT_PREFIX", "CONDA_PREFIX", "XDG_CONFIG_HOME"];
        let known = Vec::from_iter(variables.into_iter().filter_map(|name| env::var(name).ok()));
        for path in info.caches.iter_mut().chain(&mut info.configuration) {
            *path = unmasked(&path.to_string_lossy(), &known).into();
        }
        Ok(Micromamba { program, scratch: scratch.to_owned(), reporter, info })
    }

    /// The minor version of the C library of this machine.
    pub(crate) fn glibc(&self) -> Option<u32> {
        self.info.system.iter().find_map(|spec| min_glibc(spec))
    }

    /// Also looks for archives in this directory before it downloads them.
    pub(crate) fn add_cache(&mut self, dir: &Path) {
        if !self.info.caches.iter().any(|known| dir.starts_with(known)) {
            self.info.caches.push(dir.to_owned());
        }
    }

    /// Solves the environment, and returns the packages in installation order. A conflict fails with the solver's own
    /// message.
    pub(crate) fn solve(&self, environment: &EnvironmentFile) -> io::Result<Vec<Package>> {
        if !environment.archives.is_empty() {
            return environment.archives.iter().map(|line| Package::parse_line(line)).collect();
        }
        let what = match &environment.python {
            Some(version) => format!("solving the environment for the caller's Python {version}"),
            None => "solving the environment".to_owned(),
        };
        let mut command = self.install_command("wanted.yml", &environment.for_solver([]))?;
        let mut answer = self.reporter.run(&what, command.args(["--dry-run", "--json"]));
        if answer.is_err() && self.is_older_than([2, 6]) {
            // Before version 2.6, the JSON output does not explain a conflict, so run it again without `--json`.
            let mut command = self.install_command("wanted.yml", &environment.for_solver([]))?;
            answer = self.reporter.run(&what, command.arg("--dry-run").stdout(Stdio::null())).and(answer);
        }
        let answer: Value = parse(&answer.map_err(|error| environment.explain(error))?)?;
        let packages = answer["actions"]
            .get("LINK")
            .ok_or_else(|| io::Error::other("the conda environment resolved to no packages"))?;
        Ok(in_install_order(Vec::deserialize(packages)?))
    }

    /// Puts the package archives in `dir`, and fills in missing metadata. It downloads only those that are in neither
    /// the earlier `bundles` nor the user's caches.
    pub(crate) fn fetch(
        &self,
        packages: &mut [Package],
        environment: &EnvironmentFile,
        bundles: &Path,
        dir: &Path,
    ) -> io::Result<()> {
        let pins = packages.iter().map(|Package { name, version, build, .. }| format!("{name}=={version}={build}"));
        let pinned = environment.for_solver(pins);
        let known = archives_in([&self.info.caches[..], &[bundles.to_owned()]].concat());
        let mut missing = Vec::new();
        for package in packages {
            let target = dir.join(&package.file);
            let mut copies = known.get(&package.file).into_iter().flatten();
            let is_copied = |path: &PathBuf| {
                fs::copy(path, &target).is_ok() && sha256(&target).is_ok_and(|hash| hash == package.sha256)
            };
            // An explicit list has no dependency metadata, so its packages must be downloaded to read it.
            if package.size == 0 || !copies.any(is_copied) {
                missing.push(package);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let what = "downloading packages";
        let total: u64 = missing.iter().map(|package| package.size).sum();
        let download = |name: &str, text: &str| {
            let mut command = self.with_own_cache(self.install_command(name, text)?)?;
            self.reporter.run_with_progress(what, command.arg("--download-only"), &|| {
                Some(DownloadProgress { bytes: self.downloaded(), total })
            })
        };
        let settings = self.info.configuration.iter().filter_map(|path| read_text(path).ok());
        let channels = environment.channels.iter().cloned().chain(env::var("CONDA_CHANNELS")).chain(settings);
        let channels = expand_variables(&Vec::from_iter(channels).join("\n"));
        let lines = missing.iter().map(|package| with_login(expand_variables(&package.line()), &channels));
        match download("missing.txt", &explicit(lines)) {
            // Fall back to the solver, because only it knows a channel's mirrors and the logins that micromamba has
            // stored.
            Err(_) if environment.archives.is_empty() => download("pinned.yml", &pinned)?,
            outcome => outcome?,
        };
        let downloads = archives_in(vec![self.own_cache()]);
        for package in missing {
            let archive = downloads.get(&package.file).and_then(|paths| paths.first());
            let archive = archive.ok_or_else(|| io::Error::other(format!("{} was not downloaded", package.file)))?;
            verify_download(package, archive)?;
            fs::rename(archive, dir.join(&package.file))?;
        }
        Ok(())
    }

    /// Installs these archives for [`Micromamba::pip`].
    pub(crate) fn install(&self, archives: impl Iterator<Item = PathBuf>) -> io::Result<()> {
        let lines: io::Result<Vec<_>> = archives.map(|path| self.line_for(&path)).collect();
        let list = explicit(lines?.into_iter());
        let mut command = self.with_own_cache(self.install_command("all.txt", &list)?)?;
        self.reporter
            .run("installing the environment locally to run pip", command.args(["--offline", "--no-pyc"]))
            .map(drop)
    }

    /// An archive's line for an explicit list. micromamba 1 needs a URL that ends with a platform, and mistakes
    /// whatever follows `/t/` for a token.
    fn line_for(&self, archive: &Path) -> io::Result<String> {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b':');
        if !self.is_older_than([2, 0]) {
            return Ok(archive.display().to_string());
        }
        let dir = self.scratch.join("noarch");
        let name = archive.file_name().unwrap_or_default();
        fs::create_dir_all(&dir)?;
        fs::hard_link(archive, dir.join(name)).or_else(|_| fs::copy(archive, dir.join(name)).map(drop))?;
        let dir = dir.to_string_lossy().replace(std::path::MAIN_SEPARATOR, "/");
        let url = format!("file:///{}/{}", utf8_percent_encode(dir.trim_start_matches('/'), ESCAPED), name.display());
        Ok(url.replace("/t/", "/%74/"))
    }

    /// Whether micromamba is older than `version`. False if its version is unknown.
    fn is_older_than(&self, version: [u32; 2]) -> bool {
        let own = Vec::from_iter(self.info.version.split('.').map_while(|number| number.parse::<u32>().ok()));
        !own.is_empty() && own[..] < version[..]
    }

    /// The pip of the installed environment. It neither sees nor changes the user's own packages.
    pub(crate) fn pip(&self) -> Command {
        let mut command = Command::new(&self.program);
        let python = self.prefix().join(if cfg!(windows) { "python.exe" } else { "bin/python" });
        command.args(["run", "--prefix"]).arg(self.prefix()).arg(python).args(["-m", "pip"]);
        for name in ["PYTHONPATH", "PYTHONHOME", "PIP_TARGET", "PIP_PREFIX", "PIP_ROOT"] {
            command.env_remove(name);
        }
        command.envs(["PYTHONNOUSERSITE", "PIP_NO_INPUT", "PIP_DISABLE_PIP_VERSION_CHECK"].map(|name| (name, "1")));
        command.envs([("PIP_USER", "0"), ("PIP_REQUIRE_VIRTUALENV", "0"), ("PIP_QUIET", "0")]);
        command
    }

    fn prefix(&self) -> PathBuf {
        self.scratch.join("env")
    }

    fn own_cache(&self) -> PathBuf {
        self.scratch.join("pkgs")
    }

    /// Writes `text` to the spec file `name`, and builds the command that installs it. It avoids `create`, which would
    /// add to the user's list of environments.
    fn install_command(&self, name: &str, text: &str) -> io::Result<Command> {
        let file = self.scratch.join(name);
        fs::write(&file, text)?;
        fs::create_dir_all(self.prefix().join("conda-meta"))?;
        fs::write(self.prefix().join("conda-meta").join("history"), "")?;
        let mut command = Command::new(&self.program);
        command.args(["install", "--yes", "--prefix"]).arg(self.prefix()).arg("--file").arg(file);
        Ok(command)
    }

    /// Hides the user's caches, because micromamba skips a download if it finds the package unpacked there.
    fn with_own_cache(&self, mut command: Command) -> io::Result<Command> {
        // With `--json`, micromamba fails on paths with spaces, and with `--quiet` it reports no errors.
        command.args(["--log-level", "error"]).stdout(Stdio::null());
        command.env("CONDA_PKGS_DIRS", self.own_cache()).env_remove("MAMBA_PKGS_DIRS");
        // `CONDA_PKGS_DIRS` only adds to the configured caches, so pass copies of the configuration without them.
        command.env_remove("CONDARC").env_remove("MAMBARC");
        for (index, path) in self.info.configuration.iter().enumerate() {
            let mut text = read_text(path).map_err(with_path(path))?;
            if let Ok(mut settings) = yaml_serde::from_str::<serde_json::Map<String, Value>>(&text)
                && settings.remove("pkgs_dirs").is_some()
            {
                text = Value::Object(settings).to_string();
            }
            let copy = self.scratch.join(format!("settings-{index}.yml"));
            fs::write(&copy, text)?;
            command.arg("--rc-file").arg(copy);
        }
        Ok(command)
    }

    /// The bytes that have been downloaded.
    fn downloaded(&self) -> u64 {
        let archives = archives_in(vec![self.own_cache()]).into_values().flatten();
        archives.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
    }
}

/// Restores the token or password that the solver has masked in a URL, from the same channel in the user's
/// configuration.
pub(crate) fn with_login(url: String, channels: &str) -> String {
    let Some((before, after)) = url.split_once("*****") else { return url };
    let mut words = channels.split(|letter: char| letter.is_whitespace() || "\"',[]".contains(letter));
    let complete = words.find_map(|word| {
        let rest = word.strip_prefix(before)?.trim_end_matches('/');
        let (secret, channel) = rest.split_at(rest.find(['/', '@']).unwrap_or(rest.len()));
        after.strip_prefix(channel)?.starts_with('/').then(|| format!("{before}{secret}{after}"))
    });
    complete.unwrap_or(url)
}

/// Checks the hash of a download. An explicit list has no dependencies, platform or size, so this fills them in.
fn verify_download(package: &mut Package, archive: &Path) -> io::Result<()> {
    let hash = sha256(archive)?;
    if !package.sha256.is_empty() && hash != package.sha256 {
        return Err(io::Error::other(format!("{} has the SHA-256 {hash}; expected {}", package.file, package.sha256)));
    }
    package.sha256 = hash;
    if package.size == 0 {
        let unpacked = archive.with_file_name(archive_stem(&package.file).unwrap_or_default());
        let index: Package = serde_json::from_slice(&fs::read(unpacked.join("info").join("index.json"))?)?;
        package.depends = index.depends;
        package.subdir = index.subdir;
        package.size = archive.metadata()?.len();
    }
    Ok(())
}

fn explicit(lines: impl Iterator<Item = String>) -> String {
    format!("{EXPLICIT}\n{}\n", Vec::from_iter(lines).join("\n"))
}

pub(crate) fn sha256(path: &Path) -> io::Result<String> {
    Ok(hash_file(path)?.0.to_string()[..64].to_owned())
}

/// The archives below these directories, by their names. The layout of a cache depends on the version of micromamba.
fn archives_in(dirs: Vec<PathBuf>) -> HashMap<String, Vec<PathBuf>> {
    let mut found = HashMap::<_, Vec<_>>::new();
    let is_unpacked = |entry: &DirEntry| entry.path().join("info").join("index.json").exists();
    for dir in dirs.into_iter().rev() {
        for entry in WalkDir::new(dir).min_depth(1).into_iter().filter_entry(|entry| !is_unpacked(entry)).flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !entry.file_type().is_dir() && archive_stem(&name).is_some() {
                found.entry(name).or_default().push(entry.into_path());
            }
        }
    }
    found
}
