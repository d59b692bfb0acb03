//! Compares the archive with the record: all that its status offers, its times, its history, the
//! age of its base, and the timeline that a restore takes by default.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use kat_archive::history::{Arguments, history};
use kat_archive::{
    Error, Fault, HistoryReader, Moment, Name, RestoreTarget, Summary, Timeline, restore,
};
use kat_core::store::examine_snapshot;

use super::cluster::Keys;
use super::world::{BEGIN, Deployment, HOUR, World};

impl World {
    /// Restores the ends of each offered span, and so many other revisions and times.
    pub fn check(&mut self, deployment: usize, count: usize) -> Result<(), String> {
        let summary = self.in_calm(|world| world.status(deployment))?;
        let all = self.archive(None).timelines().map_err(|why| why.what)?;
        let record = self.deployments[deployment].cluster.lock().record.clone();
        let inside = summary.spans.iter().flat_map(|it| it.from_revision..=it.to_revision);
        let inside: Vec<_> = inside.collect();
        let mut chosen: BTreeSet<_> =
            summary.spans.iter().flat_map(|it| [it.from_revision, it.to_revision]).collect();
        chosen.extend(inside.iter().filter(|_| self.rng.place(inside.len()) < count));
        for &revision in &chosen {
            let restored = self.restore_point(&all, &summary, Moment::Revision(revision));
            let (_, keys) = restored.map_err(|why| format!("revision {revision}: {why}"))?;
            if Some(&keys) != record.get(&revision).map(|(_, keys)| keys) {
                return Err(format!("revision {revision} is restored with other keys"));
            }
            self.count("revisions restored");
        }
        if self.begins_behind(&summary.timeline) {
            return Ok(());
        }
        for revision in chosen.into_iter().filter(|it| it % 3 == 0 && inside.contains(&(it + 1))) {
            let time = self.rng.between(
                record[&revision].0.unsigned_abs(),
                record[&(revision + 1)].0.unsigned_abs() - 1,
            );
            self.check_time(&all, &summary, revision, time.cast_signed())?;
        }
        Ok(())
    }

    /// Tells whether the first time of a timeline that is not in the future is a wrong one. That
    /// looks like a month without writes.
    fn begins_behind(&self, timeline: &str) -> bool {
        let contents = self.contents.lock();
        let uploads = contents.objects.keys().filter(|name| {
            ["changes", "state"].iter().any(|kind| name.starts_with(&format!("{timeline}/{kind}")))
        });
        let uploads: BTreeSet<_> = uploads.filter_map(|name| Name::parse(name)).collect();
        let mut times = uploads.iter().map(|name| name.time).filter(|time| *time <= self.now());
        times.next().is_none_or(|first| first < BEGIN)
    }

    /// Returns the status, after the members have had the chance to notice all damage.
    fn status(&mut self, deployment: usize) -> Result<Summary, String> {
        self.catch_up(deployment)?;
        let leader = self.leader(deployment);
        let outcome = self.verify(deployment, leader, self.has_unseen_damage);
        if let Some(Err(why)) = outcome.as_ref().filter(|_| !self.has_unseen_damage) {
            return Err(format!("the verification fails without damage: {why}"));
        }
        // The status from before the next base must be true as well.
        let writer =
            self.deployments[deployment].writers[leader].as_mut().expect("it has caught up");
        writer.survey(true).map_err(|why| why.what)?;
        let summary = writer.timeline().expect("it has caught up").summary();
        let has_passed = summary.last_check.is_some_and(|check| check.passed);
        if outcome.is_none_or(|outcome| outcome.is_ok() != has_passed) {
            return Err("the status does not show the last verification".to_owned());
        }
        (0..summary.damaged).for_each(|_| self.count("marked"));
        Ok(summary)
    }

    /// Returns the revision of a point if it is exact, and its keys.
    fn restore_point(
        &self,
        all: &[Timeline],
        summary: &Summary,
        moment: Moment,
    ) -> Result<(Option<i64>, Keys), Error> {
        let (archive, timeline) = (self.archive(None), Some(summary.timeline.clone()));
        let point = RestoreTarget { moment: Some(moment), timeline }.find(&archive, all)?;
        let (mut file, mut keys) = (tempfile::tempfile().expect("there is room"), Keys::new());
        restore(&archive, all, point, &World::scratch(), &mut file)?;
        let examined = examine_snapshot(&file, &mut |kv| {
            keys.insert(kv.key.to_vec(), (kv.value.to_vec(), kv.lease));
        });
        examined.expect("a restore writes a whole snapshot");
        Ok((point.is_exact.then_some(point.revision), keys))
    }

    /// Checks a true time at which the store had a revision.
    fn check_time(
        &mut self,
        all: &[Timeline],
        summary: &Summary,
        revision: i64,
        time: i64,
    ) -> Result<(), String> {
        let spans = &summary.spans;
        let is_offered = spans.iter().any(|it| (it.from_millis..=it.to_millis).contains(&time));
        let is_near_damage = self.has_unseen_damage;
        match self.restore_point(all, summary, Moment::Time(time)) {
            Ok((Some(found), _)) if found != revision => {
                return Err(format!("{time} is revision {revision}, and {found} is restored"));
            }
            Ok(_) => self.count("times restored"),
            Err(why) if why.fault == Fault::NotCovered && (self.had_wrong_clock || !is_offered) => {
                self.count("times refused");
            }
            Err(why) if is_near_damage && why.fault == Fault::NotCovered => {}
            Err(why) => return Err(format!("{time}, which is revision {revision}: {why}")),
        }
        let since = Some(Moment::Time(time + 1));
        let arguments = Arguments { prefix: true, since, limit: 9999, ..Arguments::default() };
        let chosen = (Some(summary.timeline.clone()), arguments.reach());
        let past = HistoryReader::of_archive(self.archive(None), chosen, World::scratch());
        let report = past.and_then(|past| history(&past, &arguments));
        let rows = report.map_err(|why| format!("the history since {time}: {why}"))?.rows;
        let kept = spans.iter().flat_map(|it| it.from_revision + 1..=it.to_revision);
        let mut later = kept.filter(|it| *it > revision);
        match later.find(|it| !rows.iter().any(|row| row.revision == *it)) {
            Some(hidden) => Err(format!("the history since {time} hides revision {hidden}")),
            None => Ok(()),
        }
    }

    /// Lets seven hours pass, and checks that a write is then followed by a base.
    pub fn check_next_base(&mut self, deployment: usize) -> Result<(), String> {
        self.catch_up(deployment)?;
        let now = self.truth.fetch_add(7 * HOUR, Ordering::Relaxed) + 7 * HOUR;
        self.deployments[deployment].cluster.lock().put();
        self.catch_up(deployment)?;
        let is_own =
            |name: &str| self.owners.get(&name[..name.find('/').unwrap_or(0)]) == Some(&deployment);
        let contents = self.contents.lock();
        let mut new = contents.objects.iter().filter(|(_, (_, began))| *began >= now);
        let has_base = new.any(|(name, _)| name.contains("/state-") && is_own(name));
        if has_base {
            Ok(())
        } else {
            Err(format!("deployment {deployment} gets no base after seven hours"))
        }
    }

    /// Checks that a restore takes no timeline by default while another cluster is known to run.
    pub fn check_default(&mut self) -> Result<(), String> {
        let archive = self.archive(None);
        let all = archive.timelines().map_err(|why| why.what)?;
        let Ok(chosen) = RestoreTarget::default().current(&archive, &all) else {
            self.count("timelines offered");
            let is_alone = self.owners.len() == 1;
            return if is_alone { Err("the only timeline is refused".to_owned()) } else { Ok(()) };
        };
        let (owner, number) =
            (self.owners[&*chosen.name], self.owners.keys().position(|it| **it == *chosen.name));
        let ran_on = |(at, deployment): (usize, &Deployment)| {
            at != owner && Some(deployment.has_seen) > number && deployment.runs
        };
        if self.deployments.iter().enumerate().any(ran_on) {
            return Err(format!("a restore takes {}, although another cluster runs", chosen.name));
        }
        if owner > 0 {
            self.count("successors taken");
        }
        Ok(())
    }
}
