//! `mutirao member resolve`, which looks up the addresses of a service or master, and the list of masters that it
//! shares with `mutirao member ls`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::{self, Write};
use std::thread::sleep;
use std::time::Duration;

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{WithLines, all_pages, question};
use mutirao_proxy::discovery::instances;
use mutirao_wire::text::one_line;
use mutirao_wire::{Body, HelloAnswer, NodeEntry, NodesAnswer, NodesOffering, NodesQuery, ServiceName, Status};
use serde_json::json;

use crate::cli::node_args::RequestArgs;

#[derive(Args, Debug)]
pub(crate) struct ResolveArgs {
    /// Name of a web service, a job service or a master, tried in that order
    name: String,

    #[command(flatten)]
    request: RequestArgs,
}

pub(crate) fn resolve(ResolveArgs { name, request }: &ResolveArgs) -> CliResult {
    let to = &request.to;
    let found = Vec::from_iter(addresses(&mut to.open(), name)?);
    if found.is_empty() {
        return Err(format!("{} knows no healthy service or master named `{}`", to.to, one_line(name)).into());
    }
    Ok(request.style().text_or_json(found.join("\n"), &json!({"NAME": name, "ADDRESSES": found})).print())
}

fn addresses(node: &mut Connection, name: &str) -> Result<BTreeSet<String>, AskError> {
    let healthy = |entry: &NodeEntry| {
        (entry.status == Status::Alive && !entry.is_second_address()).then(|| entry.address.to_string())
    };
    let mut found = BTreeSet::new();
    if let Some(service) = ServiceName::new(name) {
        found.extend(instances(node, &service, &[], None)?.iter().map(|it| it.target.address.to_string()));
        // Reconnect, because a connection cannot switch from HTTP to the line protocol.
        node.disconnect();
        if found.is_empty() {
            found.extend(entries(node, Some(&service))?.1.iter().filter_map(healthy));
        }
    }
    if found.is_empty() {
        found.extend(entries(node, None)?.1.iter().filter(|it| it.name.as_deref() == Some(name)).filter_map(healthy));
    }
    Ok(found)
}

/// Fetches the entries of the node itself and of its peers, sorted by address.
pub(super) fn entries(
    node: &mut Connection,
    service: Option<&ServiceName>,
) -> Result<WithLines<Vec<NodeEntry>>, AskError> {
    let (lines, pages) = all_pages::<NodesAnswer>(node, Duration::ZERO, |after| {
        let query = NodesQuery { after, ..NodesQuery::default() };
        match service.cloned() {
            Some(service) => Body::NodesOffering(Box::new(NodesOffering { service, query })),
            None => Body::Nodes(Box::new(query)),
        }
    })?;
    let own = question::<HelloAnswer>(node, Body::Hello, Duration::ZERO)?.1.presence;
    let fits = service.is_none_or(|it| it.as_str() == "system" || own.services.iter().any(|offer| offer.name == *it));
    let mut all = Vec::from_iter(fits.then(|| NodeEntry::from_own_presence(own)));
    all.extend(pages.into_iter().flat_map(|page| page.nodes));
    all.sort_by(|one, other| one.address.cmp(&other.address));
    Ok((lines, all))
}

/// Calls `poll` repeatedly, and prints each change in a node's status. `poll` returns the statuses by location (the
/// node's master, or else its address) and name. A node that is no longer listed is printed as `REMOVED`. Returns only
/// if standard output cannot be written.
pub(super) fn watch<P: Display + Ord>(
    interval: Duration,
    mut poll: impl FnMut() -> Result<BTreeMap<(P, String), &'static str>, AskError>,
) -> io::Error {
    let mut shown = BTreeMap::new();
    let mut is_failing = false;
    loop {
        match poll() {
            Ok(current) => {
                let removed = shown.keys().filter(|who| !current.contains_key(*who)).map(|who| (who, &"REMOVED"));
                let changed = current.iter().filter(|(who, status)| shown.get(*who) != Some(*status));
                for ((address, name), status) in removed.chain(changed) {
                    if let Err(error) = writeln!(io::stdout(), "{}", one_line(&format!("{status:7} {address} {name}")))
                    {
                        return error;
                    }
                }
                shown = current;
                is_failing = false;
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("warning: {error}; trying again");
                }
            }
        }
        sleep(interval);
    }
}
