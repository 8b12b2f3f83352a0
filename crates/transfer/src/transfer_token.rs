//! Signs and verifies transfer tokens, and manages the key for them.
//!
//! A *transfer token* (`PASS` on the wire) says what its holder may do on a file transfer link. A master signs it with
//! its own key, and puts it into an assignment, or into the HELLO of a lender. It has no expiry time, because it is
//! useless once its job has ended. The key is not the cluster's secret, so running jobs can deliver their outputs after
//! the secret has been replaced.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mutirao_auth::{Secret, nonce};
use mutirao_store::{DataDir, transfer_key};
use serde::{Deserialize, Serialize};

/// Transfer tokens are signed with the code for file access tickets. This is passed as the file set's name, and no real
/// set can have it.
const TICKET_KIND: &str = "+pass";

#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum TransferToken {
    /// For an attempt of one of this master's jobs: its output folder and, on a borrowed slot, the lender.
    Own(String, Option<String>),
    /// For a guest: its folder, its borrower, and the borrower's transfer token.
    Guest(String, String, String),
    /// For a borrower that opens idle (parked) links to this lender: the id of its slot-lending link, and the id of
    /// this process.
    Parking(u64, String),
}

impl TransferToken {
    pub(crate) fn sign(&self, key: &Secret) -> String {
        let claims = serde_json::to_vec(self).expect("it has only texts and numbers");
        key.ticket(TICKET_KIND, &BASE64_URL_SAFE_NO_PAD.encode(claims), 1)
    }

    /// Verifies and decodes a token. `None` unless it was signed with this key.
    pub(crate) fn verify(text: &str, key: Option<&Secret>) -> Option<TransferToken> {
        let claims = text
            .split('~')
            .nth(2)
            .filter(|claims| key.is_some_and(|key| key.ticket_allows(text, TICKET_KIND, claims, false, 0)))?;
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    }
}

/// Loads the signing key from the state directory, if one was saved.
pub fn load_key(dir: Option<&DataDir>) -> Option<Secret> {
    Secret::new(transfer_key::load(dir?)?).ok()
}

/// Creates the key that signs transfer tokens, and stores it if the node has a state directory. Called only when the
/// key is first needed, because most masters in a classroom never need one.
pub(crate) fn new_key(dir: Option<&DataDir>) -> Secret {
    let key = nonce() + &nonce();
    if let Some(Err(error)) = dir.map(|dir| transfer_key::save(dir, &key)) {
        log::warn!(target: crate::LOG, "cannot save the file transfer key, so a restart reruns \
            running jobs that have files: {error}");
    }
    Secret::new(key).expect("it is long enough")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_accepted_only_unchanged_and_with_its_key() {
        let [key, other] = [(); 2].map(|()| new_key(None));
        let text = TransferToken::Own("j_1_0".into(), None).sign(&key);
        assert_eq!(TransferToken::verify(&text, Some(&key)), Some(TransferToken::Own("j_1_0".into(), None)));
        assert_eq!([TransferToken::verify(&text, Some(&other)), TransferToken::verify(&text, None)], [None, None]);
        let forged = TransferToken::Own("k_1_0".into(), None).sign(&other);
        let spliced = format!("{}.{}", forged.rsplit_once('.').unwrap().0, text.rsplit_once('.').unwrap().1);
        assert_eq!(
            [TransferToken::verify(&spliced, Some(&key)), TransferToken::verify(&key.ticket("a", "*", 9), Some(&key))],
            [None, None]
        );
    }
}
