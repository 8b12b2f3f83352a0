//! Keeps the credentials in a [`Home`] current. Nodes and commands follow these files by themselves.
//!
//! A master makes its own tokens and certificate, and takes the rosters of the other masters. Everybody else asks a
//! master. After an error the previous files stay, and the caller tries again later.

use std::fs;
use std::time::Duration;

use mutirao_auth::{fingerprint, nonce};
use mutirao_wire::Address;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::admission::{Answer, DAY, Request, tokens};
use super::card::{Card, Unanswered};
use super::home::Home;
use super::machine::Machine;
use super::roster::{Member, Role, Roster, parse_name};
use super::{Outcome, now};
use crate::cli::admin::keys::Keys;

/// Time between two requests of a member. They also bring new masters, and tokens from a new secret.
pub(super) const RENEW_EVERY: Duration = Duration::from_secs(5);

/// How long the previous secret is accepted beside a new one, so that members can switch without losing connections.
const OVERLAP: Duration = Duration::from_secs(30);

const PREVIOUS_SECRET: &str = "secret.accepted/previous";

/// Makes the secret and the authority of a new lab, whose only member is this machine.
pub(super) fn found(home: &Home, machine: &Machine) -> Outcome<()> {
    Keys::open(&home.0, None)?;
    let authority = CertificateDer::from_pem_file(home.path("ca.pem"))?;
    let card = Card { fingerprint: fingerprint(&authority), key: nonce() + &nonce(), ..Card::default() };
    let mut roster = Roster { name: machine.name.clone(), ..Roster::default() };
    roster.members.insert(card.id(), Member { name: machine.name.clone(), ..Member::default() });
    home.save(&roster)?;
    home.save(&card)
}

/// Renews what a master makes for itself.
pub(super) fn renew_own(home: &Home, machine: &Machine) -> Outcome<()> {
    let _editing = home.edit()?;
    let mut roster: Roster = home.load()?;
    let id = home.load::<Card>()?.id();
    let addresses = machine.addresses();
    let own = roster.members.get_mut(&id).ok_or("roster.json or card.json is missing; restore it")?;
    own.addresses = addresses.iter().map(Address::to_string).collect();
    let user = parse_name(&machine.user).unwrap_or_else(|_| own.name.clone());
    home.save(&roster)?;
    // The id changes daily, so that revoking the password of the dashboard does not lock its owner out for good.
    let token_id = format!("{id}-{}", now() / DAY);
    for (name, token) in tokens(home, &token_id, &Member { name: user, ..Member::default() }, now())? {
        home.write(&name, &token)?;
    }
    let hosts: Vec<String> = addresses.iter().map(|address| address.host.to_string()).collect();
    let title = format!("For {}, month {}\n", hosts.join(" "), now() / (30 * DAY));
    if !home.read("cert.pem")?.starts_with(&title) {
        let key = KeyPair::from_pem(&home.read("cert.key")?).or_else(|_| KeyPair::generate())?;
        let certificate = Keys::open(&home.0, Some(&home.0))?.certificate(&key, &hosts, 730)?;
        home.write("cert.key", &key.serialize_pem())?;
        // A joiner knows only the fingerprint of the authority, and finds it in this chain.
        home.write("cert.pem", &[title, certificate, home.read("ca.pem")?].concat())?;
    }
    if home.age(PREVIOUS_SECRET) > OVERLAP {
        home.remove(PREVIOUS_SECRET);
    }
    Ok(())
}

/// Switches to another secret. The caller holds [`Home::edit`].
pub(super) fn replace_secret(home: &Home, secret: &str) -> Outcome<()> {
    Home(home.path("secret.accepted")).create()?;
    home.write(PREVIOUS_SECRET, &home.read("secret")?)?;
    home.write("secret", secret)
}

/// Stores a card, and what a member with this role needs of an answer. The caller holds [`Home::edit`].
pub(super) fn store(home: &Home, role: Role, card: &mut Card, answer: Answer) -> Outcome<()> {
    let file = |name: &str| answer.files.get(name).ok_or_else(|| format!("the master has sent no {name}"));
    let names: &[&str] = match role {
        Role::Neighbour => &["ca.pem", "token"],
        Role::Client => &["ca.pem", "client.token"],
        Role::Worker => &["ca.pem", "token", "client.token"],
        Role::Master if home.path("secret").exists() => &[],
        Role::Master => &["ca.pem", "ca.key", "secret"],
    };
    for name in names {
        home.write(name, file(name)?)?;
    }
    if let Some(theirs) = answer.roster.filter(|_| role == Role::Master) {
        let mut roster: Roster = home.load()?;
        if roster.members.get(&answer.master).is_none_or(|sender| !sender.revoked) {
            if theirs.generation > roster.generation {
                replace_secret(home, file("secret")?)?;
            }
            roster.merge(theirs, &answer.master);
            home.save(&roster)?;
        }
        card.know(roster.masters());
    }
    home.save(card)
}

/// Asks one master, or any, and stores its answer.
pub(super) fn renew_from(home: &Home, role: Role, master: Option<&str>, request: &Request) -> Outcome<()> {
    let mut card = current_card(home, role)?;
    let answer = card.ask(master, request)?;
    let _editing = home.edit()?;
    // The machine may have joined anew in the meantime.
    if home.load::<Card>()?.key == card.key { store(home, role, &mut card, answer) } else { Ok(()) }
}

/// Asks every master, so that all routes stay current. If all fail, it reports a refusal before a network error.
pub(super) fn renew(home: &Home, role: Role, request: &Request) -> Outcome<()> {
    let card = current_card(home, role)?;
    let others = card.masters.keys().filter(|id| **id != card.id());
    let results: Vec<_> = others.map(|id| renew_from(home, role, Some(id), request)).collect();
    let badness = |result: &Outcome<()>| match result.as_ref().map_err(|error| error.downcast_ref()) {
        Ok(()) => 0,
        Err(Some(Unanswered::Refused(_))) => 1,
        Err(_) => 2,
    };
    results.into_iter().min_by_key(badness).unwrap_or(Ok(()))
}

/// The card of this home. A master knows the masters from its roster.
pub(super) fn current_card(home: &Home, role: Role) -> Outcome<Card> {
    let mut card: Card = home.load()?;
    if role == Role::Master {
        card.know(home.load::<Roster>()?.masters());
    }
    Ok(card)
}

/// Renews what this master has from each lab that has invited its own. Fails with the first error, after trying all.
pub(super) fn renew_neighbours(home: &Home) -> Outcome<()> {
    let mut outcome = Ok(());
    for (fingerprint, inviter) in home.load::<Roster>()?.inviters {
        let theirs = home.of_neighbour(&fingerprint);
        let Some(first) = inviter.card else {
            let _: std::io::Result<()> = fs::remove_dir_all(&theirs.0);
            continue;
        };
        if theirs.load::<Card>()?.key != first.key {
            theirs.create()?;
            theirs.save(&first)?;
        }
        let renewed = renew(&theirs, Role::Neighbour, &Request::default());
        outcome = outcome.and(renewed.map_err(|error| format!("neighbour {}: {error}", inviter.name)));
    }
    Ok(outcome?)
}
