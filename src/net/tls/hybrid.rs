//! [`X25519MlKem768`]: the post-quantum key exchange of TLS 1.3 that Go's clients and etcd prefer.
//!
//! rustls has it only with aws-lc, which would be a second C library beside ring. This file joins
//! ring's X25519 and the crate `ml-kem`, as draft-ietf-tls-ecdhe-mlkem defines: both key shares and
//! the secret are the part of ML-KEM, followed by the part of X25519.

use getrandom::SysRng;
use getrandom::rand_core::UnwrapErr;
use ml_kem::ml_kem_768::{DecapsulationKey, EncapsulationKey};
use ml_kem::{Decapsulate as _, Encapsulate as _, Generate as _, KeyExport as _};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const X25519_BYTES: usize = 32;

/// The hybrid post-quantum TLS key exchange group X25519MLKEM768, for clients and servers.
#[derive(Debug)]
pub(super) struct X25519MlKem768;

/// The keys of a client that waits for the server's key share.
struct ClientKeyExchange {
    ml_kem: DecapsulationKey,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let x25519 = X25519.start()?;
        let ml_kem = DecapsulationKey::generate_from_rng(&mut UnwrapErr(SysRng));
        let share = [ml_kem.encapsulation_key().to_bytes().as_slice(), x25519.pub_key()].concat();
        Ok(Box::new(ClientKeyExchange { ml_kem, x25519, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (key, point) = split_key_share(client_share)?;
        let key = EncapsulationKey::new(key).or(Err(PeerMisbehaved::InvalidKeyShare))?;
        let x25519 = X25519.start_and_complete(point)?;
        let (ciphertext, secret) = key.encapsulate_with_rng(&mut UnwrapErr(SysRng));
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext.as_slice(), &x25519.pub_key].concat(),
            secret: [secret.as_slice(), x25519.secret.secret_bytes()].concat().into(),
        })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

impl ActiveKeyExchange for ClientKeyExchange {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, point) = split_key_share(server_share)?;
        let secret = self.ml_kem.decapsulate(ciphertext);
        let x25519 = self.x25519.complete(point)?;
        Ok([secret.as_slice(), x25519.secret_bytes()].concat().into())
    }

    /// Offers X25519 alone too, which saves a round trip with a server that lacks ML-KEM.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.x25519.group(), self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, point: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(point)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

/// Splits a key share into its fixed-length ML-KEM array `T` and the X25519 point.
fn split_key_share<'a, T: TryFrom<&'a [u8]>>(
    share: &'a [u8],
) -> Result<(T, &'a [u8]), PeerMisbehaved> {
    let (array, point) = share.split_at(share.len().saturating_sub(X25519_BYTES));
    Ok((array.try_into().or(Err(PeerMisbehaved::InvalidKeyShare))?, point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_get_the_same_secret_and_refuse_malformed_shares() {
        let client = X25519MlKem768.start().unwrap();
        let offered = client.pub_key().to_vec();
        let server = X25519MlKem768.start_and_complete(&offered).unwrap();
        assert_eq!((offered.len(), server.pub_key.len()), (1216, 1120));
        let secret = client.complete(&server.pub_key).unwrap();
        assert_eq!(secret.secret_bytes(), server.secret.secret_bytes());

        let malformed = |share: &[u8]| {
            let zero_point = [&share[..share.len() - X25519_BYTES], &[0; X25519_BYTES]].concat();
            [Vec::new(), share[..31].into(), share[1..].into(), [share, &[0]].concat(), zero_point]
        };
        // The coefficients of the last key exceed the modulus.
        for share in malformed(&offered).into_iter().chain([vec![0xff; 1216]]) {
            assert!(X25519MlKem768.start_and_complete(&share).is_err(), "{}", share.len());
        }
        for share in malformed(&server.pub_key) {
            assert!(X25519MlKem768.start().unwrap().complete(&share).is_err(), "{}", share.len());
        }
    }

    #[test]
    fn the_group_exists_only_in_tls_1_3() {
        assert!(X25519MlKem768.usable_for_version(ProtocolVersion::TLSv1_3));
        assert!(!X25519MlKem768.usable_for_version(ProtocolVersion::TLSv1_2));
    }
}
