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

use crate::admission::{Answer, DAY, Request, tokens};
use crate::card::Card;
use crate::certificates::LOOPBACK;
use crate::contacts::About;
use crate::home::Home;
use crate::invitation::Offers;
use crate::keys::Keys;
use crate::roster::{Member, Role, Roster, parse_name};
use crate::{CredentialError, Outcome, circles, now};

/// Time between two requests of a member. They also bring new masters, and tokens from a new secret.
pub const RENEW_EVERY: Duration = Duration::from_secs(5);

/// How long the previous secret is accepted beside a new one, so that members can switch without losing connections.
const OVERLAP: Duration = Duration::from_secs(30);

/// How long the certificate of a master is valid. Safari refuses much longer ones.
const CERTIFICATE_DAYS: u32 = 730;

/// After this many months of 30 days it is replaced. Browsers warn about each new one, so that is late.
const CERTIFICATE_MONTHS: u64 = 22;

const PREVIOUS_SECRET: &str = "secret.accepted/previous";

/// Makes the secret and the authority of a new lab, whose only member is this machine. Both get this name.
pub fn found(home: &Home, name: &str) -> Outcome<()> {
    Keys::open(&home.0, None)?;
    let authority = CertificateDer::from_pem_file(home.path("ca.pem"))?;
    let card = Card { fingerprint: fingerprint(&authority), key: nonce() + &nonce(), ..Card::default() };
    let mut roster = Roster { name: name.to_owned(), ..Roster::default() };
    roster.members.insert(card.id(), Member { name: name.to_owned(), ..Member::default() });
    home.save(&roster)?;
    home.save(&card)
}

/// Renews what a master makes for itself. `user`: the account that owns the jobs that are submitted here. `addresses`:
/// where others may reach this master; at least one.
pub fn renew_own(home: &Home, user: &str, addresses: &[Address]) -> Outcome<()> {
    let _editing = home.edit()?;
    let mut roster: Roster = home.load()?;
    let id = home.load::<Card>()?.id();
    let own = roster.members.get_mut(&id).ok_or("roster.json or card.json is missing; restore it")?;
    let before = std::mem::replace(&mut own.addresses, addresses.iter().map(Address::to_string).collect());
    let user = parse_name(user).unwrap_or_else(|_| own.name.clone());
    if own.addresses != before {
        home.save(&roster)?;
    }
    // The id changes daily, so that revoking the password of the dashboard does not lock its owner out for good.
    let token_id = format!("{id}-{}", now() / DAY);
    for (name, token) in tokens(home, &token_id, &Member { name: user, ..Member::default() }, now())? {
        home.write(&name, &token)?;
    }
    let hosts: Vec<String> = addresses.iter().map(|address| address.host.to_string()).collect();
    let month = now() / (30 * DAY);
    if !is_still_good(&home.read("cert.pem")?, &hosts, month) {
        let title = format!("For {}, month {month}\n", hosts.join(" "));
        let key = KeyPair::from_pem(&home.read("cert.key")?).or_else(|_| KeyPair::generate())?;
        let certificate = Keys::open(&home.0, Some(&home.0))?.certificate(&key, &hosts, CERTIFICATE_DAYS)?;
        home.write("cert.key", &key.serialize_pem())?;
        // A joiner knows only the fingerprint of the authority, and finds it in this chain.
        home.write("cert.pem", &[title, certificate, home.read("ca.pem")?].concat())?;
    }
    if home.age(PREVIOUS_SECRET) > OVERLAP {
        home.remove(PREVIOUS_SECRET);
    }
    Ok(())
}

/// Whether a certificate can stay, judged by the title in its first line.
fn is_still_good(certificate: &str, hosts: &[String], month: u64) -> bool {
    let title = certificate.lines().next().and_then(|line| line.strip_prefix("For ")?.split_once(", month "));
    let Some((covered, made)) = title else { return false };
    let age = made.parse().ok().and_then(|made| month.checked_sub(made));
    let is_covered = |host: &String| covered.split(' ').chain(LOOPBACK).any(|name| name == host);
    age.is_some_and(|age| age < CERTIFICATE_MONTHS) && hosts.iter().all(is_covered)
}

/// Ends the members and inviters in `ended`, and withdraws the invitations with this name. Returns whether the lab has
/// got a new secret, because a master was among them.
pub fn revoke(home: &Home, name: &str, ended: &Roster) -> Outcome<bool> {
    let _editing = home.edit()?;
    let mut offers: Offers = home.load()?;
    offers.invitations.retain(|_, offer| offer.name != name);
    home.save(&offers)?;
    let mut roster: Roster = home.load()?;
    let generation = roster.generation.0;
    for id in ended.members.keys() {
        end_membership(home, &mut roster, id)?;
    }
    ended.inviters.keys().for_each(|lab| roster.stop_calling(lab));
    home.save(&roster)?;
    Ok(roster.generation.0 != generation)
}

/// Stops renewing a member, and replaces the secret if it knew that. The caller holds [`Home::edit`], and saves the
/// roster.
pub(crate) fn end_membership(home: &Home, roster: &mut Roster, id: &str) -> Outcome<()> {
    let Some(member) = roster.members.get_mut(id).filter(|member| !member.revoked) else { return Ok(()) };
    member.revoked = true;
    if member.role == Role::Master {
        replace_secret(home, &format!("{}{}\n", nonce(), nonce()))?;
        roster.generation = (roster.generation.0 + 1, nonce());
    }
    Ok(())
}

/// Tells the lab of this home that the member leaves. The last master leaves its circles, and tells the labs that it
/// calls, if they answer.
pub fn resign(home: &Home, role: Role) -> Outcome<()> {
    let card = current_card(home, role)?;
    let mut outcome = Ok(());
    // One master is enough, and two would each make a new secret.
    for id in card.masters.keys().filter(|id| **id != card.id()) {
        outcome = match card.clone().ask(Some(id), &Request { leaves: true, ..Request::default() }) {
            Err(CredentialError::Revoked) => return Ok(()),
            Err(error) => Err(error.to_string()),
            Ok(_) => Err("its master has an earlier release".to_owned()),
        };
    }
    outcome?;
    for circle in circles::overview(home)? {
        circles::leave(home, &circle)?;
    }
    for lab in home.load::<Roster>()?.inviters.keys() {
        let _: Outcome<()> = resign(&home.of_neighbour(lab), Role::Neighbour);
    }
    Ok(())
}

/// Switches to another secret. The caller holds [`Home::edit`].
fn replace_secret(home: &Home, secret: &str) -> Outcome<()> {
    Home(home.path("secret.accepted")).create()?;
    home.write(PREVIOUS_SECRET, &home.read("secret")?)?;
    home.write("secret", secret)
}

/// Stores a card, and what a member with this role needs of an answer. The caller holds [`Home::edit`].
pub fn store(home: &Home, role: Role, card: &mut Card, answer: Answer) -> Outcome<()> {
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
            if let Some(theirs) = &answer.circles {
                circles::merge(home, &card.fingerprint, theirs)?;
            }
        }
        card.know(roster.masters());
    }
    card.keep_routes_of(&home.load()?);
    home.save(card)
}

/// Asks one master, or any, and stores its answer.
pub fn renew_from(home: &Home, role: Role, master: Option<&str>, request: &Request) -> Result<(), CredentialError> {
    let mut card = current_card(home, role).map_err(in_files)?;
    let answer = card.ask(master, &Request { about: About::of(home), ..request.clone() })?;
    let _editing = home.edit().map_err(in_files)?;
    // The machine may have joined anew in the meantime.
    let stored: Card = home.load().map_err(in_files)?;
    if stored.key == card.key { store(home, role, &mut card, answer).map_err(in_files) } else { Ok(()) }
}

fn in_files(error: Box<dyn std::error::Error>) -> CredentialError {
    CredentialError::Files(error.to_string())
}

/// Asks every master, so that all routes stay current. If all fail, it reports a refusal before a network error.
pub fn renew(home: &Home, role: Role, request: &Request) -> Result<(), CredentialError> {
    let card = current_card(home, role).map_err(in_files)?;
    let others = card.masters.keys().filter(|id| **id != card.id());
    let results: Vec<_> = others.map(|id| renew_from(home, role, Some(id), request)).collect();
    let badness = |result: &Result<(), CredentialError>| match result {
        Ok(()) => 0,
        Err(CredentialError::Revoked | CredentialError::Refused(_)) => 1,
        Err(_) => 2,
    };
    results.into_iter().min_by_key(badness).unwrap_or(Ok(()))
}

/// The card of this home. A master knows the masters from its roster.
pub fn current_card(home: &Home, role: Role) -> Outcome<Card> {
    let mut card: Card = home.load()?;
    if role == Role::Master {
        card.know(home.load::<Roster>()?.masters());
    }
    Ok(card)
}

/// Renews what this master has from each lab that has invited its own. Fails with the first error, after trying all.
pub fn renew_neighbours(home: &Home) -> Outcome<()> {
    let mut outcome = Ok(());
    for (fingerprint, inviter) in home.load::<Roster>()?.without_circles().inviters {
        let theirs = home.of_neighbour(&fingerprint);
        let Some(first) = inviter.card else {
            // If the neighbour does not hear it, it only goes on listing this lab.
            let _: Outcome<()> = resign(&theirs, Role::Neighbour);
            let _: std::io::Result<()> = fs::remove_dir_all(&theirs.0);
            continue;
        };
        if theirs.load::<Card>()?.key != first.key {
            theirs.create()?;
            theirs.save(&first)?;
        }
        let renewed = renew(&theirs, Role::Neighbour, &crate::neighbours::introduction(home)?);
        if renewed.is_ok() && theirs.age("answered") > Duration::from_secs(60) {
            theirs.write("answered", &now().to_string())?;
        }
        outcome = outcome.and(renewed.map_err(|error| format!("neighbour {}: {error}", inviter.name)));
    }
    Ok(outcome?)
}

#[cfg(test)]
mod certificate_tests {
    use super::*;

    #[test]
    fn a_certificate_stays_until_it_is_old_or_lacks_an_address() {
        let stays = |host: &str, month| is_still_good("For pc 10.0.0.1, month 600\n-----", &[host.to_owned()], month);
        assert!(stays("pc", 600) && stays("10.0.0.1", 621) && stays("127.0.0.1", 601));
        assert!(!stays("pc", 622) && !stays("pc", 599) && !stays("10.0.0.2", 600));
    }

    #[test]
    fn two_certificates_for_one_key_have_different_serial_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Keys::open(dir.path(), None).unwrap();
        let key = KeyPair::generate().unwrap();
        let serial = || {
            let pem = keys.certificate(&key, &["pc".to_owned()], 1).unwrap();
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            // It follows two headers and the version, as an INTEGER with its length.
            assert_eq!(der[13], 2);
            der[15..][..der[14].into()].to_vec()
        };
        assert_ne!(serial(), serial());
    }
}
