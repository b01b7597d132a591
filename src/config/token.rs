//! The tokens that etcd's clients get for a password.
//!
//! A token is the user's name and the password, encrypted with a key that is derived from the password's
//! own hash. Every node has that hash, so the cluster stores no tokens, and a token ends when its password
//! is removed. The token alone does not reveal the password, and the hash alone cannot produce a token.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};

use crate::PasswordHash;

/// A password is padded to a multiple of this, to hide its length.
const BLOCK_BYTES: usize = 48;

/// Proof that a client has known a user's password.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The name, a space, and the encrypted password. A user's name has no space.
    bytes: Box<[u8]>,
    name_bytes: usize,
}

/// A key encrypts only one message, so the nonce can be constant.
fn cipher(name: &[u8], hash: PasswordHash) -> (LessSafeKey, Nonce) {
    let mut key = Context::new(&SHA256);
    [b"raftkv token", &hash.0[..], name].iter().for_each(|part| key.update(part));
    let key = UnboundKey::new(&CHACHA20_POLY1305, key.finish().as_ref()).expect("it has 32 bytes");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
}

impl Token {
    pub fn new(name: &[u8], password: &[u8]) -> Token {
        let mut secret = [password, &[1]].concat();
        secret.resize(secret.len().next_multiple_of(BLOCK_BYTES), 0);
        let (key, nonce) = cipher(name, PasswordHash::of(password));
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut secret).expect("it is short");
        Token { bytes: [name, b" ", &secret].concat().into(), name_bytes: name.len() }
    }

    /// Bytes that are no token name the default user, who accepts them only while it has no password.
    pub fn from_bytes(bytes: Vec<u8>) -> Token {
        match bytes.iter().position(|byte| *byte == b' ') {
            Some(name_bytes) => Token { bytes: bytes.into(), name_bytes },
            None => Token::from_bytes(b"default ".into()),
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn name(&self) -> &[u8] {
        &self.bytes[..self.name_bytes]
    }

    /// The hash of its password, if that is one of `known`. Otherwise a hash that belongs to no user.
    pub fn password(&self, mut known: impl Iterator<Item = PasswordHash>) -> PasswordHash {
        let is_own = |hash: &PasswordHash| {
            let (key, nonce) = cipher(self.name(), *hash);
            let mut secret = self.bytes[self.name_bytes + 1..].to_vec();
            key.open_in_place(nonce, Aad::empty(), &mut secret).is_ok_and(|padded| {
                let end = padded.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                PasswordHash::of(&padded[..end]) == *hash
            })
        };
        known.find(is_own).unwrap_or_else(|| PasswordHash::of(&self.bytes))
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(redacted)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_only_its_own_password() {
        let passwords = [&b""[..], b"\0", b"\x01", b"a b\0\0", &[7; 47], &[7; 48], &[7; 500]];
        let hashes = passwords.map(PasswordHash::of);
        for (password, hash) in passwords.into_iter().zip(hashes) {
            let token = Token::from_bytes(Token::new(b"app:1", password).as_bytes().into());
            assert_eq!((token.name(), token.password(hashes.into_iter())), (&b"app:1"[..], hash));
            let renamed = Token::from_bytes([b"b", token.as_bytes()].concat());
            assert!(!hashes.contains(&renamed.password(hashes.into_iter())));
        }
    }

    #[test]
    fn a_hash_is_not_enough_to_make_a_token() {
        let hash = PasswordHash::of(b"secret");
        for mut guess in [Vec::new(), hash.0.to_vec(), b"guess\x01".to_vec()] {
            let (key, nonce) = cipher(b"app", hash);
            key.seal_in_place_append_tag(nonce, Aad::empty(), &mut guess).unwrap();
            let token = Token::from_bytes([&b"app "[..], &guess].concat());
            assert_ne!(token.password([hash].into_iter()), hash);
        }
    }
}
