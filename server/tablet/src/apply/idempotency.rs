//! Idempotency tokens: an operation with a token takes effect once, however often it is retried (O11).
//!
//! ```text
//! state key   := 't' | token(16)
//! state value := 0x01 | order u64 | expiry_ms u64 | request u64 | response slice
//! ```
//! `order` increases with each token of the tablet. Tokens are evicted oldest first, when they expire by log time or
//! exceed the limit carried in the command. Memory holds only the tokens and their order; responses stay on disk.

use crate::command::codec::expect_end;
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::limits::TOKEN_BYTES;

pub(crate) const PREFIX: &[u8] = b"t";
/// Longest response: the cells of one row mutation.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of expired tokens that one command evicts. It bounds the work per entry, and exceeds the one token
/// that a command can add.
const EXPIRE_STEP: usize = 64;

/// An idempotency token.
pub type Token = [u8; TOKEN_BYTES];

/// A token with its retention parameters. The command carries them so that every replica evicts the same tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenParams {
    pub(crate) token: Token,
    /// When the token expires, in milliseconds since the Unix epoch by log time.
    pub(crate) expiry_ms: u64,
    /// Maximum number of tokens that the tablet keeps.
    pub(crate) tokens_max: u32,
}

impl TokenParams {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.token);
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        out.extend_from_slice(&self.tokens_max.to_le_bytes());
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Result<TokenParams, Malformed> {
        Ok(TokenParams {
            token: r.array()?,
            expiry_ms: r.u64()?,
            tokens_max: r.u32()?,
        })
    }
}

/// The stored response for a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredResponse {
    pub(crate) order: u64,
    pub(crate) expiry_ms: u64,
    /// The hash of the request. A token cannot be reused for another request.
    pub(crate) request: u64,
    pub(crate) response: Bytes,
}

impl StoredResponse {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![1];
        out.extend_from_slice(&self.order.to_le_bytes());
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        out.extend_from_slice(&self.request.to_le_bytes());
        put_slice(&mut out, &self.response);
        out
    }

    pub(crate) fn decode(value: &Bytes) -> Result<StoredResponse, Malformed> {
        let mut r = Reader::new(value);
        if r.u8()? != 1 {
            return Err(Malformed("not a token record of format 1"));
        }
        let stored_response = StoredResponse {
            order: r.u64()?,
            expiry_ms: r.u64()?,
            request: r.u64()?,
            response: value.slice_ref(r.slice(RESPONSE_BYTES_MAX, "response too long")?),
        };
        expect_end(&r)?;
        Ok(stored_response)
    }
}

pub(crate) fn key(token: &Token) -> Vec<u8> {
    let mut key = PREFIX.to_vec();
    key.extend_from_slice(token);
    key
}

pub(crate) fn parse_key(key: &[u8]) -> Result<Token, Malformed> {
    let mut r = Reader::new(key);
    if r.take(PREFIX.len())? != PREFIX {
        return Err(Malformed("not a token key"));
    }
    let token = r.array()?;
    expect_end(&r)?;
    Ok(token)
}

/// The in-memory index of stored tokens, in eviction order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TokenIndex {
    known: HashMap<Token, u64>,
    by_order: BTreeMap<u64, (Token, u64)>,
}

impl TokenIndex {
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    pub(crate) fn contains(&self, token: &Token) -> bool {
        self.known.contains_key(token)
    }

    /// The order for the next token, above every stored one. Restarting at 1 when the index is empty is harmless.
    pub(crate) fn next_order(&self) -> u64 {
        self.by_order.last_key_value().map_or(1, |(order, _)| order + 1)
    }

    pub(crate) fn insert(&mut self, token: Token, order: u64, expiry_ms: u64) {
        self.known.insert(token, order);
        self.by_order.insert(order, (token, expiry_ms));
    }

    /// Removes and returns expired tokens, oldest first, and then the oldest beyond `tokens_max`.
    pub(crate) fn evict(&mut self, now_ms: u64, tokens_max: usize) -> Vec<Token> {
        let mut evicted = Vec::new();
        while let Some(entry) = self.by_order.first_entry() {
            let expired = entry.get().1 <= now_ms && evicted.len() < EXPIRE_STEP;
            if !expired && self.known.len() <= tokens_max {
                break;
            }
            let (token, _) = entry.remove();
            self.known.remove(&token);
            evicted.push(token);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_record_has_the_documented_bytes() {
        let stored_response = StoredResponse {
            order: 3,
            expiry_ms: 4,
            request: 2,
            response: Bytes::from_static(b"ok"),
        };
        let golden = *b"\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02ok";
        assert_eq!(stored_response.encode(), golden);
        assert_eq!(
            StoredResponse::decode(&Bytes::copy_from_slice(&golden)).unwrap(),
            stored_response
        );
        let token = [7; TOKEN_BYTES];
        assert_eq!(parse_key(&key(&token)).unwrap(), token);
        assert!(parse_key(b"t123").is_err());
    }

    #[test]
    fn the_oldest_tokens_are_evicted_by_expiry_and_count() {
        let mut tokens = TokenIndex::default();
        for i in 0..10u8 {
            let order = tokens.next_order();
            tokens.insert([i; TOKEN_BYTES], order, u64::from(i) * 10);
        }
        assert_eq!(
            tokens.evict(25, 100),
            [[0; TOKEN_BYTES], [1; TOKEN_BYTES], [2; TOKEN_BYTES]]
        );
        assert_eq!(tokens.evict(25, 5), [[3; TOKEN_BYTES], [4; TOKEN_BYTES]]);
        assert!(tokens.contains(&[5; TOKEN_BYTES]) && tokens.len() == 5);
    }
}
