//! [`JoinToken`]: the join token that the operator copies from a cluster node to a new node.
//!
//! `kat1.<id>.<secret>.<SHA-256 of the CA's certificate>`, all in hexadecimal digits.

use std::fmt;

use sha2::{Digest as _, Sha256};

use kat_server::errors::{Kind, Report};

const TOKEN_VERSION_PREFIX: &str = "kat1";
const ID_BYTES: usize = 4;
const SECRET_BYTES: usize = 16;
const CA_HASH_HEX_DIGITS: usize = 64;

/// A join token, which admits one node to the cluster. Its text is a secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    /// The token's id, which is the last part of its key in the store.
    pub(crate) id: String,
    pub(crate) secret: String,
    /// The hash of the CA's certificate.
    pub(crate) authority: String,
}

impl JoinToken {
    /// Generates a random token for the cluster whose CA certificate has the hash `authority`.
    pub(crate) fn generate(authority: String) -> Result<JoinToken, Report> {
        let mut bytes = [0; ID_BYTES + SECRET_BYTES];
        getrandom::fill(&mut bytes).map_err(|why| {
            Kind::IO.report("cannot generate random numbers", "try again").because(why)
        })?;
        let (id, secret) = bytes.split_at(ID_BYTES);
        Ok(JoinToken { id: hex::encode(id), secret: hex::encode(secret), authority })
    }

    /// Finds the token in a text, such as the output of `token create`. Lines that begin with `#`
    /// are ignored. An error does not repeat the text.
    pub(crate) fn parse(text: &str) -> Result<JoinToken, Report> {
        let text = text.to_ascii_lowercase();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '.'));
        let prefix = format!("{TOKEN_VERSION_PREFIX}.");
        // A token may follow other letters without a separator, or end a sentence.
        let words =
            words.filter_map(|word| Some(word[word.find(&prefix)?..].trim_end_matches('.')));

        // A host may be called `kat1.example`, so only whole tokens count.
        let mut whole = Vec::new();
        let mut has_fragment = false;
        for word in words {
            match JoinToken::parse_word(word) {
                Some(token) if !whole.contains(&token) => whole.push(token),
                Some(_) => {}
                None => has_fragment = true,
            }
        }

        let form = "a token is one word with four parts: kat1.<id>.<secret>.<hash of the CA>";
        let fix = "copy the whole command that kat-agent token create   prints";
        match &whole[..] {
            [token] => Ok(token.clone()),
            [] if has_fragment => {
                Err(Kind::TOKEN.report("the token is incomplete", fix).because(form))
            }
            [] => {
                let what = "the token is incomplete or missing";
                let why = format!("no word outside of comments begins with kat1; {form}");
                Err(Kind::TOKEN.report(what, fix).because(why))
            }
            several => {
                let ids: Vec<_> = several.iter().map(|token| token.id.as_str()).collect();
                let what = format!("there are {} tokens, and a node needs one", ids.len());
                let fix = "keep one of them: kat-agent token list   shows which are unused";
                Err(Kind::TOKEN.report(what, fix).because(format!("their ids: {}", ids.join(", "))))
            }
        }
    }

    fn parse_word(word: &str) -> Option<JoinToken> {
        let is_hex = |part: &str, digits: usize| {
            part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit())
        };

        let parts: Vec<&str> = word.split('.').collect();
        let [TOKEN_VERSION_PREFIX, id, secret, authority] = parts[..] else { return None };
        let is_whole = is_hex(id, 2 * ID_BYTES)
            && is_hex(secret, 2 * SECRET_BYTES)
            && is_hex(authority, CA_HASH_HEX_DIGITS);
        if !is_whole {
            return None;
        }
        Some(JoinToken { id: id.into(), secret: secret.into(), authority: authority.into() })
    }
}

/// Returns the SHA-256 of a token secret. The store keeps this hash instead of the secret.
pub(crate) fn hash_secret(secret: &str) -> String {
    hex::encode(Sha256::digest(secret.as_bytes()))
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JoinToken { id, secret, authority } = self;
        write!(f, "{TOKEN_VERSION_PREFIX}.{id}.{secret}.{authority}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_was_printed() {
        let token = JoinToken::generate("a".repeat(CA_HASH_HEX_DIGITS)).unwrap();
        let text = token.to_string();
        assert!(JoinToken::parse(&format!(" {text}\n")).is_ok_and(|read| read == token));
        assert!(JoinToken::parse(&text[1..]).is_err() && JoinToken::parse(&text[..90]).is_err());
        let refused = JoinToken::parse(&text.replace("kat1", "kat2")).err().unwrap();
        assert!(refused.exit == 9 && !refused.to_string().contains(&token.secret));
    }

    #[test]
    fn a_token_is_found_in_whatever_token_create_prints() {
        let [token, other] =
            [(); 2].map(|()| JoinToken::generate("a".repeat(CA_HASH_HEX_DIGITS)).unwrap());
        let command = format!("kat-agent join https://kat1.example:9115 --token {token}");
        for text in [
            format!("Run this on the new node; it works once, until 2030:\n{command}\n"),
            format!(r#"{{"command":"{command}","token":"{token}"}}"#),
            format!("# --token {other}\nTOKEN='{token}'"),
            format!("\u{feff}\u{201c}{token}\u{201d}"),
            format!("\x1b[1m{token}.\x1b[0m"),
            command.to_uppercase(),
        ] {
            assert!(JoinToken::parse(&text).is_ok_and(|read| read == token), "{text}");
        }
        let refused = JoinToken::parse(&format!("{token}\n{other}")).err().unwrap().to_string();
        assert!(refused.contains("2 tokens") && !refused.contains(&token.secret), "{refused}");
    }

    #[test]
    fn no_edit_of_one_character_gives_a_token_of_another_form() {
        let text = JoinToken::generate("a".repeat(CA_HASH_HEX_DIGITS)).unwrap().to_string();
        for at in 0..text.len() {
            for put in ["", "g", ".", " ", "\n", "é", "00", "kat1."] {
                let edited = format!("{}{put}{}", &text[..at], &text[at + 1..]);
                let read = JoinToken::parse(&edited).map(|token| token.to_string());
                assert!(read.ok().is_none_or(|read| read == text), "{edited}");
            }
        }
    }
}
