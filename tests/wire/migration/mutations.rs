//! Mutated requests through a stock member of a mixed cluster.
//!
//! etcd logs what it does not understand, and applies it without those parts. Afterwards the kat
//! member must run, and have the state of a stock member. `SEED` gives other requests.

use std::io::Read as _;

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, encode_key, encode_varint};
use prost::{DecodeError, Message};
use tonic::Code;

use super::OLDER;
use super::api::{Api, PASSWORD, ask, or_done, retry};
use super::members::{lead, start, swap};
use super::state::{assert_agree, enable_auth};
use crate::seed::seed;
use crate::support::rng::Rng;
use crate::support::server::{Program, Server};
use crate::support::slow::is_slow;

/// The names of users and roles. The others cannot be listed alike, and are deleted first.
const NAMES: [&[u8]; 4] = [b"plain", b"j\xfcrgen", b"\xc3", b"non-utf8:c3"];
const KEYS: [&[u8]; 8] = [b"alice/1", b"alice/2", b"b", b"d", b"f", b"h", b"k", b"m"];

/// A message that is encoded already.
#[derive(Debug)]
struct Raw(Vec<u8>);

impl Message for Raw {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        number: u32,
        kind: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        prost::encoding::skip_field(kind, number, from, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

fn bytes(field: u32, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(field, &value.to_vec(), &mut out);
    out
}

fn number(field: u32, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(field, WireType::Varint, &mut out);
    encode_varint(value, &mut out);
    out
}

/// Makes requests from a seed.
struct Mutator {
    rng: Rng,
}

impl Mutator {
    /// Joins fields to a message, and sometimes adds one that etcd skips or refuses.
    fn message(&mut self, fields: &[Vec<u8>]) -> Vec<u8> {
        let known = self.rng.pick(&[0x08, 0x10, 0x18]);
        let noise = match self.rng.below(24) {
            0 => number(15, u64::MAX),
            1 => bytes(2000, b"\xff\x0a"),
            2 => [[0x7b].repeat(300), bytes(1, b"hidden"), [0x7c].repeat(300)].concat(),
            3 => vec![0x7b, 0x08, 1, 0x74],
            4 => [&[0x78][..], &[0xff; 9], &[0x7f]].concat(),
            5 => vec![0xf8, 0xff, 0xff, 0xff, 0x3f, 0],
            6 => vec![known | 5, 1, 2, 3, 4],
            7 => vec![known | 3, known | 4],
            _ => Vec::new(),
        };
        let at = self.rng.place(fields.len() + 1);
        [fields[..at].concat(), noise, fields[at..].concat()].concat()
    }

    fn key(&mut self, field: u32) -> Vec<u8> {
        bytes(field, self.rng.pick(&KEYS))
    }

    fn name(&mut self, field: u32) -> Vec<u8> {
        bytes(field, self.rng.pick(&NAMES))
    }

    fn put(&mut self) -> Vec<u8> {
        let (lease, previous) = (self.rng.pick(&[0, 0, 0, 1, 2]), self.rng.pick(&[0, 0, 2]));
        let value = bytes(2, &self.rng.next_u64().to_be_bytes());
        let fields = [self.key(1), value, number(3, lease), number(4, previous)];
        self.message(&fields)
    }

    /// A deletion or a range, whose end may be before its key.
    fn keys(&mut self) -> Vec<u8> {
        let fields = [self.key(1), self.key(2)];
        let count = self.rng.pick(&[1, 2, 2]);
        self.message(&fields[..count])
    }

    /// The operation of a txn. Ranges are nested: at the top, they would split etcd itself.
    fn op(&mut self) -> Vec<u8> {
        let request = match self.rng.below(5) {
            0 => bytes(3, &self.keys()),
            1 => bytes(4, &bytes(2, &bytes(1, &self.keys()))),
            _ => bytes(2, &self.put()),
        };
        self.message(&[request])
    }

    /// A txn with some levels of compares, below many levels without.
    fn txn(&mut self, levels: u32) -> Vec<u8> {
        let (result, target) = (self.rng.below(5), self.rng.below(6));
        let compare = [number(1, result), number(2, target), self.key(3), number(4, 1)];
        let mut fields = vec![bytes(1, &self.message(&compare)), bytes(3, &self.op())];
        fields.push(match levels {
            0 => bytes(2, &self.op()),
            _ => bytes(2, &bytes(4, &self.txn(levels - 1))),
        });
        let depth = self.rng.pick(&[0, 0, 0, 47, 60, 600]);
        (0..depth).fold(self.message(&fields), |txn, _| bytes(2, &bytes(4, &txn)))
    }

    fn request(&mut self) -> (&'static str, Vec<u8>) {
        let hashes: [&[u8]; 4] = [b"YQ==", b"YR==\n", b"YQ", b"\xff"];
        let lease = self.rng.pick(&[1, 2]);
        let (method, fields) = match self.rng.below(22) {
            0..3 => return ("KV/Put", self.put()),
            3 => return ("KV/DeleteRange", self.keys()),
            4..9 => return ("KV/Txn", self.txn(0)),
            9..11 => return ("KV/Txn", self.txn(2)),
            11..13 => {
                let empty = bytes(3, &[self.key(1), self.key(2)].concat());
                ("KV/Txn", vec![bytes(2, &empty), bytes(2, &bytes(2, &bytes(1, b"alice/3")))])
            }
            13 => ("Lease/LeaseGrant", vec![number(1, 3600), number(2, lease)]),
            14 => ("Lease/LeaseRevoke", vec![number(1, lease)]),
            15 => ("Auth/UserAdd", vec![self.name(1), bytes(2, self.rng.pick(&NAMES))]),
            16 => ("Auth/UserChangePassword", vec![self.name(1), bytes(3, self.rng.pick(&hashes))]),
            17 => ("Auth/RoleAdd", vec![self.name(1)]),
            18 => ("Auth/UserGrantRole", vec![self.name(1), self.name(2)]),
            19 => {
                let permission = [number(1, self.rng.below(5)), self.key(2)];
                (
                    "Auth/RoleGrantPermission",
                    vec![self.name(1), bytes(2, &self.message(&permission))],
                )
            }
            20 => (self.rng.pick(&["Auth/UserDelete", "Auth/RoleDelete"]), vec![self.name(1)]),
            _ => (self.rng.pick(&["Auth/UserGet", "Auth/RoleGet"]), vec![self.name(1)]),
        };
        (method, self.message(&fields))
    }
}

/// Gives `alice` permissions that make a tree of some depth in etcd.
fn grant_ranges(member: &Server, rng: &mut Rng) {
    for _ in 0..9 {
        let key = rng.pick(&KEYS[2..]);
        let end = [key[0] + rng.pick(&[1, 1, 3])];
        let permission = [number(1, 2), bytes(2, key), bytes(3, &end)];
        let request = [bytes(1, b"own"), bytes(2, &permission.concat())].concat();
        ask(member, "a permission is granted", |api| {
            api.call("Auth/RoleGrantPermission", Raw(request.clone()))
        });
    }
}

/// Deletes the users and roles with odd names. The auth revision counts those that existed.
fn delete_odd_names(member: &Server) {
    for method in ["Auth/UserDelete", "Auth/RoleDelete"] {
        for name in &NAMES[1..] {
            ask(member, method, |api| {
                or_done(or_done(api.call(method, Raw(bytes(1, name))), "not found"), "UTF-8")
            });
        }
    }
}

versions!(members_agree_after_mutated_requests: etcd_3_7, etcd_3_6, etcd_3_5);
fn members_agree_after_mutated_requests(stock: Program) {
    let seed = seed(1);
    let (mut mutator, count) =
        (Mutator { rng: Rng::new(seed) }, if is_slow() { 1500 } else { 200 });
    // Without snapshots, the kat member applies each entry, and again after its crash.
    let flags = ["--max-txn-ops=4000", "--snapshot-count=10000", "--snapshot-catchup-entries=5000"];
    let mut cluster = start(stock, 3, |builder| builder.flags(&flags));
    enable_auth(&cluster[1]);
    grant_ranges(&cluster[1], &mut mutator.rng);
    swap(&mut cluster[0], Program::Kat);
    let (endpoint, mut applied) = (cluster[1].endpoint(), 0);
    for leader in [1, 0] {
        lead(&cluster[leader], cluster.iter());
        let log_in = |user| retry(user, || Api::log_in(&endpoint, user, PASSWORD));
        let users = [log_in("root"), log_in("alice"), Api::connect(&endpoint, None)];
        for step in 0..count {
            let (user, (method, request)) =
                (mutator.rng.pick(&[0, 0, 0, 1, 1, 2]), mutator.request());
            let outcome = users[user].call(method, Raw(request));
            applied += usize::from(outcome.is_ok());
            let report = format!("seed {seed}, step {step}: {method} of user {user}: {outcome:?}");
            assert!(!cluster[0].has_ended(), "{report}");
            if outcome.is_err_and(|why| why.code() == Code::DeadlineExceeded) {
                println!("{report}");
            }
        }
        delete_odd_names(&cluster[1]);
        assert_agree([&cluster[2], &cluster[0]], &format!("with seed {seed}"));
    }
    assert!(applied > count / 3, "etcd has applied only {applied} requests");
    swap(&mut cluster[0], Program::Kat);
    assert_agree([&cluster[2], &cluster[0]], "after a replay");
}

#[test]
fn v2_writes_and_odd_names_survive_a_snapshot_and_the_way_back() {
    let mut cluster = start(OLDER, 3, |builder| builder.flags(&["--enable-v2=true"]));
    swap(&mut cluster[0], Program::Kat);
    let write_v2 = |member: &Server, what: &str| {
        retry(what, || {
            let form = "Content-Type: application/x-www-form-urlencoded\r\n";
            let (mut stream, mut response) =
                (member.http_begin(what, form, "value=1").unwrap(), String::new());
            stream.read_to_string(&mut response).ok();
            response.contains("\"node\"").then_some(()).ok_or(response)
        });
    };
    for leader in [0, 1] {
        lead(&cluster[leader], cluster.iter());
        write_v2(&cluster[1], &format!("PUT /v2/keys{}", "/deep".repeat(100)));
        write_v2(&cluster[1], "POST /v2/keys/queue");
    }
    cluster[0].wait_for("migration_v2_write");
    cluster[0].kill();
    let name = bytes(1, NAMES[1]);
    let grant = [name.clone(), bytes(2, NAMES[1])].concat();
    for (method, request) in [("UserAdd", &name), ("RoleAdd", &name), ("UserGrantRole", &grant)] {
        let call = |api: &Api| api.call(&format!("Auth/{method}"), Raw(request.clone()));
        ask(&cluster[1], method, |api| or_done(call(api), "already exists"));
    }
    for round in 0..120 {
        ask(&cluster[1], "a key is written", |api| api.write("key", &round.to_string()));
    }
    swap(&mut cluster[0], Program::Kat);
    cluster[0].wait_for("applied snapshot");
    swap(&mut cluster[0], OLDER);
    // Only the member that was asked decides the response.
    ask(&cluster[0], "the role is revoked", |api| {
        api.call("Auth/UserRevokeRole", Raw(grant.clone()))
    });
    delete_odd_names(&cluster[0]);
    assert_agree(cluster.iter(), "after the way back");
}
