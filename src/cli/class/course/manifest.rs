//! `mutirao class manifest`: creates, checks and imports the manifests in which student teams list their nodes for each
//! other.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mutirao_classroom::manifest::TeamManifest;
use mutirao_cli_support::option_types::{CollectorArg, GroupLabel, whole_number};
use mutirao_client::connection::Connection;
use mutirao_client::user_files::UserFiles;
use mutirao_os::PROGRAM;
use mutirao_wire::course::{Master, Party};
use mutirao_wire::{Address, Host};
use uuid::Uuid;

use super::{identify, import_dir, imported, print_line, read, read_lenient};
use crate::cli::path;

#[derive(Debug, Subcommand)]
pub(crate) enum ManifestCommand {
    /// Write and import the manifest of your team. An existing file supplies the ids and all defaults except --host
    #[command(after_long_help = "Examples:\n  node class manifest create --group-label 7 --collector 10.0.0.5:9100")]
    Create(CreateArgs),
    /// Validate manifests, and suggest fixes
    #[command(
        after_long_help = "Examples:\n  node class manifest check grupo_08.json\n  node class manifest check --ask"
    )]
    Check(ManifestCheckArgs),
    /// Check manifests, and keep them for all nodes that you start with --group-label on this machine
    #[command(after_long_help = "Examples:\n  node class manifest import grupo_08.json")]
    #[command(mut_arg("files", |files| files.required(true).help("The manifests")))]
    Import {
        #[command(flatten)]
        check: ManifestCheckArgs,
        /// Import readable manifests even if they have problems
        #[arg(long)]
        force: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// The file to write [default: grupo_NN.json]
    #[arg(value_parser = path::parser())]
    file: Option<PathBuf>,
    /// Your team, such as grupo_07 or 7
    #[arg(long, env = "NODE_GROUP_LABEL", value_name = "GROUP")]
    group_label: GroupLabel,
    /// Address under which other teams reach this machine [default: that of its busiest network interface]
    #[arg(long)]
    host: Option<Host>,
    /// Port of a master; repeat it for further masters [default: 9101]
    #[arg(long, value_parser = whole_number::<u16>(1..=u16::MAX))]
    port: Vec<u16>,
    /// Number of workers of each master, at most 99 [default: 2]
    #[arg(long, value_name = "COUNT", value_parser = whole_number::<u8>(0..=99))]
    workers: Option<u8>,
    /// The collector of the class [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    collector: Option<CollectorArg>,
}

#[derive(Args, Debug)]
pub(crate) struct ManifestCheckArgs {
    /// The manifests [default: the imported ones]
    #[arg(value_name = "FILE", value_parser = path::parser())]
    files: Vec<PathBuf>,
    /// Accept loopback addresses, because all teams share this machine
    #[arg(long)]
    local: bool,
    /// Also verify each listed master's id
    #[arg(long)]
    ask: bool,
}

pub(crate) fn run(command: ManifestCommand) -> Result<(), String> {
    match command {
        ManifestCommand::Create(args) => create(args),
        ManifestCommand::Check(args) => check(args, false).map(drop),
        ManifestCommand::Import { check: args, force } => {
            check(args, force).map_err(|error| format!("{error}; nothing was imported"))?.iter().try_for_each(import)
        }
    }
}

fn create(args: CreateArgs) -> Result<(), String> {
    let GroupLabel(group) = args.group_label;
    let unwritten = |why: String| format!("{why}; nothing was written");
    let name = format!("{group}.json");
    let file = args.file.unwrap_or_else(|| name.clone().into());
    let old = [file.clone(), import_dir()?.join(name)].iter().find(|it| it.exists()).map(|it| read(it));
    let old =
        old.transpose().map_err(unwritten)?.unwrap_or(TeamManifest { group: group.clone(), ..TeamManifest::default() });
    if old.group != group {
        return Err(unwritten(format!("{} is the manifest of {}; choose another file", file.display(), old.group)));
    }
    let host = args.host.filter(|host| !matches!(host, Host::Ip(ip) if ip.is_unspecified())).or_else(reachable_host);
    let host =
        host.ok_or("this machine has no network address; name one with --host, or use 127.0.0.1 for a local test")?;
    let party = |label: String| {
        let id = old.nodes().find(|it| it.node_label == label).map_or_else(Uuid::new_v4, |it| it.node_id);
        Party::labelled(id, &label).ok_or("there are too many masters for one manifest")
    };
    let collector = args.collector.map_or(old.collector.clone(), |it| it.0.map(|it| Party::collector().at(&it)));
    let mut new = TeamManifest { group, collector, ..TeamManifest::default() };
    let ports = [args.port, old.masters.iter().map(|it| it.port).collect()].into_iter().find(|it| !it.is_empty());
    let workers = args.workers.map(usize::from).or(old.workers.len().checked_div(old.masters.len())).unwrap_or(2);
    for (number, port) in (1..).zip(ports.unwrap_or(vec![9101])) {
        let master = party(format!("{}_master_{number:02}", new.group))?.at(&Address { host: host.clone(), port });
        for number in 1..=workers {
            new.workers.push((party(format!("{}_worker_{number:02}", master.party))?, master.clone()));
        }
        new.masters.push(master);
    }
    new.problems(&[], true).pop().map_or(Ok(()), |problem| Err(unwritten(problem)))?;
    UserFiles::default()
        .write(&file, 0o666, &mut new.to_json().as_bytes())
        .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    print_line(format!("wrote {} with the address {host}; give it to the other teams", file.display()));
    import(&new)
}

/// The IPv4 address of the busiest interface. Container bridges and tunnels come last, because the classroom network is
/// not on them.
fn reachable_host() -> Option<Host> {
    let networks = sysinfo::Networks::new_with_refreshed_list().ok()?;
    let ranked = networks.iter().flat_map(|(name, network)| {
        let name = name.to_string_lossy();
        let is_virtual = ["docker", "br-", "v", "tun", "utun", "wg", "tailscale"].iter().any(|it| name.starts_with(it));
        network.ip_networks().iter().map(move |it| (!is_virtual, network.total_received(), it.addr))
    });
    let usable = ranked.filter(|it| matches!(it.2, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local()));
    usable.max().map(|it| Host::Ip(it.2))
}

/// Validates each manifest, both alone and against the other given and imported ones. Prints the problems, and fails if
/// there are any.
fn check(args: ManifestCheckArgs, force: bool) -> Result<Vec<TeamManifest>, String> {
    let files = [args.files, imported()].into_iter().find(|files| !files.is_empty());
    let files = files
        .ok_or_else(|| format!("no manifest is imported; name a file, or run `{PROGRAM} class manifest create`"))?;
    let given = files.iter().map(|file| read_lenient(file)).collect::<Result<Vec<_>, _>>()?;
    let mut kept: Vec<TeamManifest> = imported().iter().flat_map(|file| read(file)).collect();
    // A given manifest replaces an imported one only if they share a node id. An equal label is not enough, because two
    // teams may have chosen the same one.
    let is_given = |old: &Party| given.iter().flat_map(|it| it.0.nodes()).any(|new| new == old);
    kept.retain(|old| !old.nodes().any(is_given));
    let mut count = 0;
    for (at, (file, (manifest, errors))) in files.iter().zip(&given).enumerate() {
        let others: Vec<&TeamManifest> = given[..at].iter().map(|it| &it.0).chain(&kept).collect();
        let mut problems = [errors.clone(), manifest.problems(&others, args.local)].concat();
        if kept.iter().any(|it| it.group == manifest.group) {
            problems.push(format!(
                "{} was already imported with different ids; import with --force to replace it",
                manifest.group
            ));
        }
        problems.extend(
            manifest.masters.iter().filter(|it| args.ask && !it.address().is_wildcard()).filter_map(probe_master),
        );
        count += if force { errors.len() } else { problems.len() };
        if problems.is_empty() {
            problems.push("ok".to_owned());
        }
        for problem in problems.iter() {
            print_line(format!("{}: {problem}", file.display()));
        }
    }
    if count == 0 { Ok(given.into_iter().map(|it| it.0).collect()) } else { Err(format!("problems found: {count}")) }
}

/// Checks that a master answers as the manifest lists it, and returns the problem if it does not.
fn probe_master(master: &Master) -> Option<String> {
    let answer = identify(&mut Connection::new(master.address(), Duration::from_secs(5)), &master.party);
    match answer.map(|(answer, _)| answer.source) {
        Ok(it) if it == master.party => None,
        Ok(it) if it == Party::unknown() => {
            Some(format!("{master} does not answer in the 2026/2 protocol; check the port"))
        }
        Ok(it) => Some(format!("{master} answers as {it} ({}); restart it with this manifest", it.node_id)),
        Err(error) => Some(format!("{}: {error}; start it, and check its firewall", master.party)),
    }
}

fn import(manifest: &TeamManifest) -> Result<(), String> {
    // The group label becomes a file name. It is untrusted, so it must not lead outside the import directory.
    let dir = import_dir()?;
    let name = manifest.group.replace(|c: char| !c.is_ascii_alphanumeric(), "_") + ".json";
    let written =
        mutirao_os::create_dir(&dir).and_then(|()| mutirao_os::replace(&dir, &name, manifest.to_json().as_bytes()));
    written.map_err(|error| format!("cannot write to {}: {error}", dir.display()))?;
    print_line(format!("imported as {}; nodes read it when they start", dir.join(name).display()));
    Ok(())
}
