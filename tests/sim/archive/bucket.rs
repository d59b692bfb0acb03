//! [`Bucket`]: objects in memory, listed in pages.
//!
//! A request takes time, in which clients write. It may be refused, also after its effect.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use kat_archive::{Entry, Error, Fault, Name, SkipAhead, Storage, Upload};
use parking_lot::Mutex;

use super::cluster::Cluster;
use crate::rng::Rng;

/// The retention of all members.
pub const RETENTION_DAYS: i64 = 1;

/// The objects and the faults.
pub struct Contents {
    /// The bytes of each object, and the true time at which its upload began.
    pub objects: BTreeMap<String, (Bytes, i64)>,
    /// The requests that are refused, in thousandths; `None` if they take no time either.
    pub refusals: Option<u64>,
    /// The objects that the members have deleted.
    pub expired: u64,
    /// The deletion of an object that the retention promises.
    pub early: Option<String>,
    /// The generator of the faults.
    pub rng: Rng,
    /// The names in a page of a listing.
    pub page: usize,
}

/// The bucket, as the members of one cluster use it.
pub struct Bucket {
    /// All clusters share it.
    pub contents: Arc<Mutex<Contents>>,
    /// The true time.
    pub truth: Arc<AtomicI64>,
    /// The cluster whose clients write during a request.
    pub cluster: Option<Arc<Mutex<Cluster>>>,
}

struct Put<'a> {
    bucket: &'a Bucket,
    name: String,
    bytes: Vec<u8>,
    began: i64,
}

impl Bucket {
    fn request(&self) -> Result<(), Error> {
        let mut contents = self.contents.lock();
        let (Some(refusals), Some(cluster)) = (contents.refusals, &self.cluster) else {
            return Ok(());
        };
        self.truth.fetch_add(contents.rng.between(0, 800).cast_signed(), Ordering::Relaxed);
        if contents.rng.chance(60) {
            cluster.lock().write();
        }
        match contents.rng.chance(refusals) {
            true => Err(Fault::Unreachable.error("the bucket does not answer", "")),
            false => Ok(()),
        }
    }
}

impl Storage for Bucket {
    fn list(&self, skip: &mut SkipAhead<'_>) -> Result<Vec<Entry>, Error> {
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            self.request()?;
            let contents = self.contents.lock();
            let entry = |(name, (bytes, _)): (&String, &(Bytes, i64))| Entry {
                name: Name::parse(name).unwrap_or_else(|| panic!("{name} is no name")),
                bytes: bytes.len() as u64,
            };
            let later = contents.objects.iter().filter(|(name, _)| **name > after);
            let page: Vec<_> = later.take(contents.page).map(entry).collect();
            all.extend_from_slice(&page);
            let Some(last) = page.get(contents.page - 1) else { return Ok(all) };
            after = last.name.to_string().max(skip(&page).unwrap_or_default());
        }
    }

    fn has_objects(&self) -> Result<bool, Error> {
        self.request().map(|()| !self.contents.lock().objects.is_empty())
    }

    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>, Error> {
        Ok(Box::new(io::Cursor::new(self.read_all(&[entry])?.remove(0))))
    }

    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>, Error> {
        self.request()?;
        let contents = self.contents.lock();
        let read = |entry: &&Entry| {
            let found = contents.objects.get(&entry.name.to_string());
            found.map(|(bytes, _)| bytes.clone()).ok_or(Fault::Damaged.error("it is gone", ""))
        };
        entries.iter().map(read).collect()
    }

    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>, Error> {
        let (name, began) = (name.to_string(), self.truth.load(Ordering::Relaxed));
        Ok(Box::new(Put { bucket: self, name, bytes: Vec::new(), began }))
    }

    /// Checks that a base of the retention's true age stays.
    fn delete(&self, names: &[Name]) -> Result<(), Error> {
        self.request()?;
        let mut contents = self.contents.lock();
        let since = self.truth.load(Ordering::Relaxed) - RETENTION_DAYS * 86_400_000;
        for name in names {
            let text = name.to_string();
            let timeline = text.split('/').next().expect("a name has a timeline");
            let takes_over = |(other, (_, began)): (&String, &(Bytes, i64))| {
                other.starts_with(&format!("{timeline}/base-"))
                    && Name::parse(other).as_ref() > Some(name)
                    && *began <= since
            };
            let is_mark = text.contains("/damaged-");
            if !is_mark && !contents.objects.iter().any(takes_over) {
                contents.early = Some(format!("{name} expires early"));
                return Err(Fault::Denied.error("the run has failed", ""));
            }
            contents.expired += u64::from(contents.objects.remove(&text).is_some() && !is_mark);
        }
        Ok(())
    }
}

impl Write for Put<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Put<'_> {
    fn finish(self: Box<Self>) -> Result<u64, Error> {
        let Put { bucket, name, bytes, began } = *self;
        let size = bytes.len() as u64;
        bucket.request()?;
        bucket.contents.lock().objects.insert(name, (bytes.into(), began));
        bucket.request().map(|()| size)
    }
}
