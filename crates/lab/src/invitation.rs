//! The text form of an invitation, `HOST:PORT/CODE`, and a master's list of open invitations.
//!
//! An invitation is only accepted by the master that issued it, so its uses are counted exactly. That master stores
//! only a hash of the secret. Error messages never include the code.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use mutirao_auth::fingerprint;
use mutirao_wire::{Address, InvalidInput, Iso8601};
use serde::{Deserialize, Serialize};

use crate::LabResult;
use crate::circles::{CircleInvitation, CircleView};
use crate::home::{LabFile, LabHome};
use crate::roster::MemberRole;

#[derive(Clone, PartialEq)]
pub struct Invitation {
    pub address: Address,
    /// More addresses of the inviting master, on the same port, for networks that cannot resolve its name.
    pub ips: Vec<IpAddr>,
    pub role: MemberRole,
    /// The fingerprint of the lab's CA, as 32 hexadecimal digits.
    pub fingerprint: String,
    /// The secret, as 32 hexadecimal digits.
    pub secret: String,
}

impl Invitation {
    pub fn addresses(&self) -> Vec<String> {
        let others = self.ips.iter().map(|ip| SocketAddr::new(*ip, self.address.port).to_string());
        [self.address.to_string()].into_iter().chain(others).collect()
    }

    /// Makes the master that issued this invitation forget it. A machine that has used it stays a member. It has no
    /// effect on an invitation to a circle.
    pub fn withdraw(&self, home: &LabHome) -> LabResult<()> {
        let _lock = home.lock_for_edit()?;
        let mut issued: IssuedInvitations = home.load()?;
        issued.invitations.remove(&fingerprint(self.secret.as_bytes()));
        home.save(&issued)
    }

    fn decode(address: Address, code: &str) -> Option<Invitation> {
        let bytes = BASE32_NOPAD.decode(code.to_ascii_uppercase().as_bytes()).ok()?;
        let (bytes, _) = bytes.split_last_chunk().filter(|(bytes, sum)| checksum(bytes) == **sum)?;
        let (secret, rest) = bytes.split_at_checked(16)?;
        let (fingerprint, rest) = rest.split_at_checked(16)?;
        let (role, mut rest) = rest.split_first()?;
        let mut ips = Vec::new();
        while let Some((length, tail)) = rest.split_first() {
            let (ip, tail) = tail.split_at_checked(usize::from(*length))?;
            ips.push(<[u8; 4]>::try_from(ip).map(IpAddr::from).or(<[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?);
            rest = tail;
        }
        let role = *MemberRole::ALL.get(usize::from(*role))?;
        Some(Invitation {
            address,
            ips,
            role,
            fingerprint: HEXLOWER.encode(fingerprint),
            secret: HEXLOWER.encode(secret),
        })
    }
}

/// The checksum in an invitation code. Without it, a copying mistake would yield a wrong fingerprint, and make the real
/// master look like an impostor.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    (crc32fast::hash(bytes) as u16).to_be_bytes()
}

impl FromStr for Invitation {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Invitation, InvalidInput> {
        let (address, code) =
            text.trim().split_once('/').ok_or("expected HOST:PORT/CODE, as `mutirao invite` prints it")?;
        let address = address.parse().map_err(|error| format!("the invitation has a bad address: {error}"))?;
        Ok(Invitation::decode(address, code).ok_or("the invitation is incomplete or mistyped; copy the whole line")?)
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{}{}", self.secret, self.fingerprint);
        let mut bytes = HEXLOWER.decode(digits.as_bytes()).map_err(|_| fmt::Error)?;
        bytes.push(MemberRole::ALL.iter().position(|role| *role == self.role).ok_or(fmt::Error)? as u8);
        for ip in &self.ips {
            match ip {
                IpAddr::V4(ip) => bytes.extend([4].into_iter().chain(ip.octets())),
                IpAddr::V6(ip) => bytes.extend([16].into_iter().chain(ip.octets())),
            }
        }
        bytes.extend(checksum(&bytes));
        write!(f, "{}/{}", self.address, BASE32_NOPAD.encode(&bytes))
    }
}

/// A master's record of an invitation that it issued.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IssuedInvitation {
    pub role: MemberRole,
    /// The name of the invited client, user or neighbour. Invited workers and masters choose their own names, so for
    /// them this only identifies the invitation, so that it can be revoked.
    pub name: String,
    /// The number of remaining uses.
    pub uses: u32,
    /// The expiry time, in seconds since 1970.
    pub expires: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<CircleInvitation>,
    /// Whether an invited worker gets the rights of a client, instead of those of a sandboxed user.
    #[serde(rename = "trusted", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_trusted: bool,
    /// Whether this invites one machine of the user `name`, who may be a member already. With any other invitation for
    /// users, each machine becomes a new user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_personal: bool,
}

impl IssuedInvitation {
    /// Fails if the invitation is used up or has expired. `now` is in seconds since 1970.
    pub fn check(&self, now: u64) -> Result<(), InvalidInput> {
        if self.uses == 0 {
            return Err("the invitation was already used".into());
        }
        if self.expires <= now {
            return Err(format!("the invitation expired at {}", Iso8601(Duration::from_secs(self.expires))).into());
        }
        Ok(())
    }

    pub fn is_for(&self, circle: &CircleView) -> bool {
        self.circle.as_ref().is_some_and(|invitation| invitation.id == circle.id)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct IssuedInvitations {
    /// The invitations, keyed by the hash of their secret.
    pub invitations: BTreeMap<String, IssuedInvitation>,
}

impl LabFile for IssuedInvitations {
    const FILE: &str = "invitations.json";
    const FORMAT: u64 = 2;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_role_keeps_its_number_in_an_invitation() {
        use MemberRole::*;
        for (number, role) in [Neighbour, Client, Worker, Master, User].into_iter().enumerate() {
            let address = "lab-1:9101".parse().unwrap();
            let digits = "0".repeat(32);
            let text =
                Invitation { address, ips: Vec::new(), role, fingerprint: digits.clone(), secret: digits }.to_string();
            let code = BASE32_NOPAD.decode(text.split_once('/').unwrap().1.as_bytes()).unwrap();
            assert_eq!((usize::from(code[32]), text.parse::<Invitation>().unwrap().role), (number, role));
        }
    }

    #[test]
    fn parsing_ignores_case_and_rejects_truncated_or_mistyped_invitations() {
        let invitation = Invitation {
            address: "lab-1:9101".parse().unwrap(),
            ips: vec!["10.0.0.7".parse().unwrap(), "fd00::7".parse().unwrap()],
            role: MemberRole::Worker,
            fingerprint: "0123456789abcdef".repeat(2),
            secret: "fedcba9876543210".repeat(2),
        };
        let text = invitation.to_string();
        assert!(format!(" {}\r\n", text.to_lowercase()).parse() == Ok(invitation.clone()));
        assert_eq!(invitation.addresses(), ["lab-1:9101", "10.0.0.7:9101", "[fd00::7]:9101"]);
        for at in "lab-1:9101/".len()..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            for bad in [text[..at].to_owned(), [&text[..at], other, &text[at + 1..]].concat()] {
                assert!(bad.parse::<Invitation>().is_err_and(|error| error.to_string().contains("mistyped")), "{bad}");
            }
        }
    }
}
