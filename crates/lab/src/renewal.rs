//! Keeps the credentials in a [`LabHome`] up to date. Nodes and commands reload these files automatically.
//!
//! A master issues its own tokens and certificate, and merges the rosters of the other masters. All other members
//! request credentials from a master. After an error, the previous files are kept and the caller retries later.
//!
//! A member's *profile* has its key and the masters' addresses. A *route* is the address at which it reaches a master.
//!
//! A member authenticates with a key of its own, not with its previous token. It therefore survives any absence and a
//! new secret, and one id revokes all its tokens.

use std::fs;
use std::time::Duration;

use mutirao_auth::{fingerprint, nonce};
use mutirao_wire::Address;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::admission::{AdmissionAnswer, AdmissionRequest, DAY, issue_tokens};
use crate::certificates::LOOPBACK;
use crate::contacts::MachineInfo;
use crate::home::LabHome;
use crate::invitation::IssuedInvitations;
use crate::keys::ClusterKeys;
use crate::profile::MemberProfile;
use crate::roster::{LabRoster, MemberRole, RosterMember, parse_name};
use crate::{CredentialError, LabResult, circles, now};

/// The interval between a member's requests, which also pick up new masters and tokens signed with a new secret.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// How long the previous secret stays valid after a rotation, so that members can switch without losing connections.
const SECRET_OVERLAP: Duration = Duration::from_secs(30);

/// How long an unreachable neighbour is told that the pairing has ended. By then, it has given up this lab's jobs anyway.
const LEAVE_PATIENCE: Duration = Duration::from_secs(30 * 60);

/// The validity period of a master's certificate. Safari rejects much longer periods.
const CERTIFICATE_DAYS: u32 = 730;

/// The age, in 30-day months, at which a certificate is replaced. It is close to the expiry, because browsers warn
/// about each new certificate.
const CERTIFICATE_MONTHS: u64 = 22;

const PREVIOUS_SECRET: &str = "secret.accepted/previous";

/// Creates the secret and the CA of a new lab whose only member is this machine. Both the lab and the machine get
/// `name`.
pub fn create_lab(home: &LabHome, name: &str) -> LabResult<()> {
    ClusterKeys::open(&home.0, None)?;
    let authority = CertificateDer::from_pem_file(home.path("ca.pem"))?;
    let profile =
        MemberProfile { fingerprint: fingerprint(&authority), key: nonce() + &nonce(), ..MemberProfile::default() };
    let mut roster = LabRoster { name: name.to_owned(), ..LabRoster::default() };
    roster.members.insert(profile.id(), RosterMember { name: name.to_owned(), ..RosterMember::default() });
    home.save(&roster)?;
    home.save(&profile)
}

/// Renews the tokens and the certificate that a master issues to itself. `user` is the account that owns jobs submitted
/// here. `addresses` lists where others can reach this master, and must not be empty.
pub fn renew_own(home: &LabHome, user: &str, addresses: &[Address]) -> LabResult<()> {
    let _lock = home.lock_for_edit()?;
    let mut roster: LabRoster = home.load()?;
    let id = home.load::<MemberProfile>()?.id();
    let own = roster.members.get_mut(&id).ok_or("roster.json or card.json is missing; restore it from a backup")?;
    let before = std::mem::replace(&mut own.addresses, addresses.iter().map(Address::to_string).collect());
    let user = parse_name(user).unwrap_or_else(|_| own.name.clone());
    if own.addresses != before {
        home.save(&roster)?;
    }
    // The token id changes daily, so revoking the dashboard password does not lock its owner out permanently.
    let token_id = format!("{id}-{}", now() / DAY);
    for (name, token) in issue_tokens(home, &token_id, &RosterMember { name: user, ..RosterMember::default() }, now())?
    {
        home.write(&name, &token)?;
    }
    let hosts: Vec<String> = addresses.iter().map(|address| address.host.to_string()).collect();
    let month = now() / (30 * DAY);
    if !is_certificate_current(&home.read("cert.pem")?, &hosts, month) {
        let title = format!("For {}, month {month}\n", hosts.join(" "));
        let key = KeyPair::from_pem(&home.read("cert.key")?).or_else(|_| crate::certificates::new_key())?;
        let certificate = ClusterKeys::open(&home.0, Some(&home.0))?.certificate(&key, &hosts, CERTIFICATE_DAYS)?;
        home.write("cert.key", &key.serialize_pem())?;
        // A joining machine only knows the CA's fingerprint, so the chain must include the CA.
        home.write("cert.pem", &[title, certificate, home.read("ca.pem")?].concat())?;
    }
    if home.age(PREVIOUS_SECRET) > SECRET_OVERLAP {
        home.remove(PREVIOUS_SECRET);
    }
    Ok(())
}

/// Whether a certificate is recent enough and covers all hosts, judging by the comment `For HOSTS, month N` in the
/// first line of its PEM file.
fn is_certificate_current(certificate: &str, hosts: &[String], month: u64) -> bool {
    let title = certificate.lines().next().and_then(|line| line.strip_prefix("For ")?.split_once(", month "));
    let Some((covered, issued)) = title else { return false };
    let age = issued.parse().ok().and_then(|issued| month.checked_sub(issued));
    let is_covered = |host: &String| covered.split(' ').chain(LOOPBACK).any(|name| name == host);
    age.is_some_and(|age| age < CERTIFICATE_MONTHS) && hosts.iter().all(is_covered)
}

/// Revokes the members and inviters in `ended`, and withdraws the invitations with this name. Returns whether the lab's
/// secret was replaced, which happens if a master was revoked.
pub fn revoke(home: &LabHome, name: &str, ended: &LabRoster) -> LabResult<bool> {
    let _lock = home.lock_for_edit()?;
    let mut invitations: IssuedInvitations = home.load()?;
    invitations.invitations.retain(|_, invitation| invitation.name != name);
    home.save(&invitations)?;
    let mut roster: LabRoster = home.load()?;
    let generation = roster.generation.0;
    for id in ended.members.keys() {
        end_membership(home, &mut roster, id)?;
    }
    ended.inviters.keys().for_each(|lab| roster.stop_outbound(lab));
    home.save(&roster)?;
    Ok(roster.generation.0 != generation)
}

/// Revokes a member, and replaces the secret if the member knew it. The caller holds [`LabHome::lock_for_edit`] and
/// saves the roster.
pub(crate) fn end_membership(home: &LabHome, roster: &mut LabRoster, id: &str) -> LabResult<()> {
    let Some(member) = roster.members.get_mut(id).filter(|member| !member.revoked) else { return Ok(()) };
    member.revoked = true;
    if member.role == MemberRole::Master {
        replace_secret(home, &format!("{}{}\n", nonce(), nonce()))?;
        roster.generation = (roster.generation.0 + 1, nonce());
    }
    Ok(())
}

/// Notifies the lab that this member is leaving. The last master also leaves its circles and, if they are reachable,
/// notifies the labs that it connects to.
pub fn leave(home: &LabHome, role: MemberRole) -> LabResult<()> {
    let profile = current_profile(home, role)?;
    let mut outcome = Ok(());
    // Notify only one master, because two would each generate a new secret.
    for id in profile.masters.keys().filter(|id| **id != profile.id()) {
        outcome = match profile
            .clone()
            .request(Some(id), &AdmissionRequest { leaves: true, ..AdmissionRequest::default() })
        {
            Err(CredentialError::Revoked) => return Ok(()),
            Err(error) => Err(error.to_string()),
            Ok(_) => Err("the master has ignored the request to leave the lab".to_owned()),
        };
    }
    outcome?;
    for circle in circles::overview(home)? {
        circles::leave(home, &circle)?;
    }
    for lab in home.load::<LabRoster>()?.inviters.keys() {
        let _: LabResult<()> = leave(&home.neighbour_dir(lab), MemberRole::Neighbour);
    }
    Ok(())
}

/// Rotates the secret, and keeps the previous one as still accepted. The caller holds [`LabHome::lock_for_edit`].
fn replace_secret(home: &LabHome, secret: &str) -> LabResult<()> {
    LabHome(home.path("secret.accepted")).create()?;
    home.write(PREVIOUS_SECRET, &home.read("secret")?)?;
    home.write("secret", secret)
}

/// Stores the profile and the parts of an answer that a member with this role needs. The caller holds
/// [`LabHome::lock_for_edit`].
pub fn store(home: &LabHome, role: MemberRole, profile: &mut MemberProfile, answer: AdmissionAnswer) -> LabResult<()> {
    let file = |name: &str| {
        answer.files.get(name).ok_or_else(|| format!("the master's response lacks the credential file {name}"))
    };
    let names: &[&str] = match role {
        MemberRole::Neighbour => &["ca.pem", "token"],
        MemberRole::Client | MemberRole::User => &["ca.pem", "client.token"],
        MemberRole::Worker => &["ca.pem", "token", "client.token"],
        MemberRole::Master if home.path("secret").exists() => &[],
        MemberRole::Master => &["ca.pem", "ca.key", "secret"],
    };
    for name in names {
        home.write(name, file(name)?)?;
    }
    if let Some(theirs) = answer.roster.filter(|_| role == MemberRole::Master) {
        let mut roster: LabRoster = home.load()?;
        if roster.members.get(&answer.master).is_none_or(|sender| !sender.revoked) {
            if theirs.generation > roster.generation {
                replace_secret(home, file("secret")?)?;
            }
            roster.merge(theirs, &answer.master);
            home.save(&roster)?;
            if let Some(theirs) = &answer.circles {
                circles::merge(home, &profile.fingerprint, theirs)?;
            }
        }
        profile.set_masters(roster.masters());
    }
    profile.inherit_routes(&home.load()?);
    home.save(profile)
}

/// Requests credentials from the given master, or from any, and stores the answer.
pub fn renew_from(
    home: &LabHome,
    role: MemberRole,
    master: Option<&str>,
    request: &AdmissionRequest,
) -> Result<(), CredentialError> {
    let mut profile = current_profile(home, role).map_err(file_error)?;
    let answer = profile.request(master, &AdmissionRequest { info: MachineInfo::current(home), ..request.clone() })?;
    let _lock = home.lock_for_edit().map_err(file_error)?;
    // The machine may have rejoined with a new key during the request.
    let stored: MemberProfile = home.load().map_err(file_error)?;
    if stored.key == profile.key { store(home, role, &mut profile, answer).map_err(file_error) } else { Ok(()) }
}

fn file_error(error: Box<dyn std::error::Error>) -> CredentialError {
    CredentialError::Files(error.to_string())
}

/// Requests credentials from every master, which keeps all routes up to date. If all requests fail, a refusal takes
/// precedence over a network error.
pub fn renew(home: &LabHome, role: MemberRole, request: &AdmissionRequest) -> Result<(), CredentialError> {
    let profile = current_profile(home, role).map_err(file_error)?;
    let others = profile.masters.keys().filter(|id| **id != profile.id());
    let results: Vec<_> = others.map(|id| renew_from(home, role, Some(id), request)).collect();
    let rank = |result: &Result<(), CredentialError>| match result {
        Ok(()) => 0,
        Err(CredentialError::Revoked | CredentialError::Refused(_)) => 1,
        Err(_) => 2,
    };
    results.into_iter().min_by_key(rank).unwrap_or(Ok(()))
}

/// Loads this member's profile. On a master, the list of masters comes from the roster.
pub fn current_profile(home: &LabHome, role: MemberRole) -> LabResult<MemberProfile> {
    let mut profile: MemberProfile = home.load()?;
    if role == MemberRole::Master {
        profile.set_masters(home.load::<LabRoster>()?.masters());
    }
    Ok(profile)
}

/// Renews this master's credentials for each lab that invited this one. Tries all of them, then returns the first
/// error.
pub fn renew_neighbours(home: &LabHome) -> LabResult<()> {
    let mut outcome = Ok(());
    for (fingerprint, inviter) in home.load::<LabRoster>()?.without_circles().inviters {
        let theirs = home.neighbour_dir(&fingerprint);
        let Some(first) = inviter.profile else {
            // This lab has ended the pairing, so tell the neighbour, which then stops this lab's jobs.
            if leave(&theirs, MemberRole::Neighbour).is_ok() || theirs.age("answered") > LEAVE_PATIENCE {
                let _: std::io::Result<()> = fs::remove_dir_all(&theirs.0);
            }
            continue;
        };
        if theirs.load::<MemberProfile>()?.key != first.key {
            theirs.create()?;
            theirs.save(&first)?;
        }
        let renewed = renew(&theirs, MemberRole::Neighbour, &crate::neighbours::identity_request(home)?);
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
        let stays =
            |host: &str, month| is_certificate_current("For pc 10.0.0.1, month 600\n-----", &[host.to_owned()], month);
        assert!(stays("pc", 600) && stays("10.0.0.1", 621) && stays("127.0.0.1", 601));
        assert!(!stays("pc", 622) && !stays("pc", 599) && !stays("10.0.0.2", 600));
    }

    #[test]
    fn two_certificates_for_one_key_have_different_serial_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let keys = ClusterKeys::open(dir.path(), None).unwrap();
        let key = KeyPair::generate().unwrap();
        let serial = || {
            let pem = keys.certificate(&key, &["pc".to_owned()], 1).unwrap();
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            // The serial number follows two headers and the version, as an INTEGER with its length.
            assert_eq!(der[13], 2);
            der[15..][..der[14].into()].to_vec()
        };
        assert_ne!(serial(), serial());
    }
}
