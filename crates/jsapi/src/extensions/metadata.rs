//! The rules for `natterjack.*` metadata that streams and consumers share: a request keeps the settings that it omits,
//! and may not bring a mistyped key or value. What is already stored is never refused.

use std::collections::BTreeMap;

use super::incoming::{CLOSED, INCOMING, SOURCE_POSITIONS};
use super::reads::{READS, ReadMode};
use super::tier::{LOCAL_AGE, LOCAL_BYTES, RESTORING, TIER, TierSettings};
use super::{
    ConsumerSettings, DEAD_LETTER, DEAD_LETTER_EXPIRED, MAX_DELAYED, OFF, ON_DEAD_LETTER, ON_DISCONNECT,
    ORDER_BY, OWNER, PREFIX, SettingError,
};

/// The `metadata` of a stream or consumer.
pub type Metadata = BTreeMap<String, String>;

/// Keys that mark a stream during a move or a restore. They are no settings: an update that omits one removes it.
const STREAM_MARKERS: [&str; 4] = [INCOMING, SOURCE_POSITIONS, RESTORING, CLOSED];
/// The settings of a stream.
const STREAM_KEYS: [&str; 4] = [TIER, LOCAL_AGE, LOCAL_BYTES, READS];
/// The settings of a consumer, and its owner.
const CONSUMER_KEYS: [&str; 7] = [
    ORDER_BY,
    DEAD_LETTER,
    MAX_DELAYED,
    ON_DEAD_LETTER,
    ON_DISCONNECT,
    DEAD_LETTER_EXPIRED,
    OWNER,
];
/// Typing mistakes up to which a key counts as one of ours.
const MISTAKES_MAX: usize = 2;

/// What the metadata belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asset {
    /// A stream, which may be a bucket.
    Stream,
    /// A consumer.
    Consumer,
}

/// Whether `value` turns a setting off. Only stored values can be empty.
#[must_use]
pub fn is_off(value: &str) -> bool {
    matches!(value.trim(), OFF | "")
}

/// Whether `new` has a value for `key` that `stored` does not have.
#[must_use]
pub fn is_changed(stored: Option<&Metadata>, new: &Metadata, key: &str) -> bool {
    new.get(key)
        .is_some_and(|value| stored.and_then(|stored| stored.get(key)) != Some(value))
}

/// The settings without which `key` cannot have `value`.
fn prerequisites(key: &str, value: &str) -> &'static [&'static str] {
    match key {
        LOCAL_AGE | LOCAL_BYTES => &[TIER],
        ON_DEAD_LETTER if value.eq_ignore_ascii_case("block") => &[ORDER_BY, DEAD_LETTER],
        DEAD_LETTER_EXPIRED if value.eq_ignore_ascii_case("true") => &[DEAD_LETTER],
        _ => &[],
    }
}

/// The letters and digits of `text`, in lower case.
fn letters(text: &str) -> String {
    let kept = text.chars().filter(|c| c.is_alphanumeric());
    kept.flat_map(char::to_lowercase).collect()
}

fn is_near(typed: &str, known: &str) -> bool {
    typed.len().abs_diff(known.len()) <= MISTAKES_MAX && strsim::osa_distance(typed, known) <= MISTAKES_MAX
}

/// Whether the first word of `key` resembles [`PREFIX`], and more follows.
fn has_our_prefix(key: &str) -> bool {
    let is_separator = |c: char| !c.is_alphanumeric();
    let split = key.trim_start_matches(is_separator).split_once(is_separator);
    split.is_some_and(|(word, _)| is_near(&letters(word), PREFIX.trim_end_matches('.')))
}

impl Asset {
    /// The keys that an update keeps.
    #[must_use]
    pub const fn keys(self) -> &'static [&'static str] {
        match self {
            Self::Stream => &STREAM_KEYS,
            Self::Consumer => &CONSUMER_KEYS,
        }
    }

    /// Completes the metadata `new` of a request with the settings of `old` that it omits, and returns their keys, except
    /// those that are off. Turning a setting off also removes those that need it, unless the request changes them.
    pub fn keep_omitted(self, old: &Metadata, new: &mut Metadata) -> Vec<&'static str> {
        let keys = self.keys().iter().copied();
        let turned_off: Vec<&str> = keys
            .clone()
            .filter(|key| new.get(*key).is_some_and(|value| is_off(value)))
            .collect();
        let mut kept = Vec::new();
        for (key, before) in keys.filter_map(|key| Some((key, old.get(key)?))) {
            let mut needed = prerequisites(key, before).iter();
            if needed.any(|other| turned_off.contains(other)) && !is_changed(Some(old), new, key) {
                match self {
                    Self::Stream => new.insert(key.to_owned(), OFF.to_owned()),
                    // `none` would leave expired messages unprotected under a later dead-letter subject.
                    Self::Consumer => new.remove(key),
                };
            } else if !new.contains_key(key) {
                new.insert(key.to_owned(), before.clone());
                kept.extend((!is_off(before)).then_some(key));
            }
        }
        kept
    }

    /// Checks the entries of `new` that are not `stored` already.
    ///
    /// # Errors
    /// The first key that looks like one of ours but is unknown, or has a bad value.
    pub fn check(self, stored: Option<&Metadata>, new: &Metadata) -> Result<(), SettingError> {
        for (key, value) in new.iter().filter(|(key, _)| is_changed(stored, new, key)) {
            if !self.keys().contains(&key.as_str()) {
                self.check_other_key(key)?;
            } else if value.trim().is_empty() {
                // An unset variable in a template must not remove a setting.
                let problem = format!("is empty; \"{OFF}\" removes the setting");
                return Err(SettingError::new(key, problem));
            } else if key == READS {
                ReadMode::from_metadata(value)?;
            } else if self == Self::Stream {
                TierSettings::default().set(key, value)?;
            } else if key != OWNER {
                ConsumerSettings::default().set(key, value)?;
            }
        }
        Ok(())
    }

    /// Refuses a `key` that is no setting of this kind of asset, but looks like ours.
    fn check_other_key(self, key: &str) -> Result<(), SettingError> {
        if key.starts_with("_nats.") || (self == Self::Stream && STREAM_MARKERS.contains(&key)) {
            return Ok(());
        }
        let (other, other_name) = match self {
            Self::Stream => (Self::Consumer, "consumers"),
            Self::Consumer => (Self::Stream, "streams"),
        };
        let typed = letters(key);
        let meant = |asset: Self| asset.keys().iter().find(|known| is_near(&typed, &letters(known)));
        let problem = match (meant(self), meant(other)) {
            (Some(known), _) if !other.keys().contains(&key) => {
                format!("unknown setting; did you mean {known}?")
            }
            (_, Some(known)) => format!("unknown setting; {known} is for {other_name}"),
            _ if has_our_prefix(key) => {
                format!("unknown setting, expected one of {}", self.keys().join(", "))
            }
            _ => return Ok(()),
        };
        Err(SettingError::new(key, problem))
    }
}

/// The first setting that `new` changes to a notation which servers of protocol level 9 and below cannot parse.
#[must_use]
pub fn first_in_newer_notation(stored: Option<&Metadata>, new: &Metadata) -> Option<&'static str> {
    let is_older = |key: &str, value: &str| match key {
        LOCAL_AGE => {
            let is_days = value
                .strip_suffix('d')
                .is_some_and(|days| days.parse::<i64>().is_ok());
            is_days || crate::Nanos::parse(value).is_ok()
        }
        LOCAL_BYTES => !value.contains([',', '_']),
        _ => value.parse::<u32>().is_ok(),
    };
    [LOCAL_AGE, LOCAL_BYTES, MAX_DELAYED].into_iter().find(|key| {
        let value = new.get(*key).filter(|_| is_changed(stored, new, key));
        value.is_some_and(|value| !is_off(value) && !is_older(key, value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `settings` are like `tier=cold local_age=1h`.
    fn metadata(settings: &str) -> Metadata {
        let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()))
            .collect()
    }

    #[test]
    fn omitted_settings_are_kept_unless_they_need_a_removed_one() {
        let old = "order_by=subject dead_letter=d on_dead_letter=block dead_letter_expired=true owner=anna";
        for (request, expected) in [
            ("", old),
            ("dead_letter=none", "order_by=subject dead_letter=none owner=anna"),
            (
                "order_by=none on_dead_letter=block",
                "order_by=none dead_letter=d dead_letter_expired=true owner=anna",
            ),
        ] {
            let mut new = metadata(request);
            Asset::Consumer.keep_omitted(&metadata(old), &mut new);
            assert_eq!(new, metadata(expected), "{request}");
        }
        let old = metadata("dead_letter=d dead_letter_expired=false max_delayed=none typo=1");
        let mut new = metadata("dead_letter=none");
        assert_eq!(
            Asset::Consumer.keep_omitted(&old, &mut new),
            [DEAD_LETTER_EXPIRED]
        );
        assert_eq!(
            new,
            metadata("dead_letter=none dead_letter_expired=false max_delayed=none")
        );

        let (old, mut new) = (metadata("tier=cold incoming=x closed=y"), Metadata::new());
        assert_eq!(Asset::Stream.keep_omitted(&old, &mut new), [TIER]);
        assert_eq!(new, metadata("tier=cold"));
    }

    #[test]
    fn keys_that_look_like_ours_are_refused_unless_stored() {
        let mistyped = [
            "natterjack_order_by",
            "natterjack-order-by",
            "naterjack.order_by",
            "NATTERJACK.ORDER_BY",
            "natterjackOrderBy",
            " natterjack.order_by",
            "natterjack.tier ",
            "\u{feff}natterjack.tier",
            "natter_jack.tier",
            "natterjack.storage_tier",
            "natterjack.local_size",
            "naterjack/local_size",
        ];
        for (asset, foreign) in [(Asset::Stream, ORDER_BY), (Asset::Consumer, TIER)] {
            let with = |key: &str| Metadata::from([(key.to_owned(), "subject".to_owned())]);
            for key in mistyped.into_iter().chain([foreign]) {
                assert_eq!(asset.check(None, &with(key)).unwrap_err().key, key);
                assert_eq!(asset.check(Some(&with(key)), &with(key)), Ok(()));
            }
            for key in [
                "order_by",
                "tier",
                "natterjack",
                "lumberjack.tier",
                "io.nats.owner",
                "",
                "é",
            ] {
                assert_eq!(asset.check(None, &with(key)), Ok(()), "{key}");
            }
        }
        assert_eq!(
            Asset::Stream.check(None, &metadata("incoming=x closed=y")),
            Ok(())
        );
    }

    #[test]
    fn words_that_mean_off_are_no_subjects_unless_stored() {
        for value in ["", "None", "off", "FALSE", "true", "null", "undefined", "0"] {
            let new = metadata(&format!("dead_letter={value}"));
            assert_eq!(Asset::Consumer.check(None, &new).unwrap_err().key, DEAD_LETTER);
            assert_eq!(Asset::Consumer.check(Some(&new), &new), Ok(()));
        }
        let stored = ConsumerSettings::stored(&metadata("dead_letter=off"));
        assert_eq!(stored.dead_letter.as_deref(), Some("off"));
    }

    #[test]
    fn newer_notations_are_recognized() {
        for (settings, expected) in [
            ("local_age=7d local_bytes=10G max_delayed=1000", None),
            ("local_age=1h30m local_bytes=none", None),
            ("local_age=1d12h", Some(LOCAL_AGE)),
            ("local_bytes=1,000", Some(LOCAL_BYTES)),
            ("max_delayed=10_000", Some(MAX_DELAYED)),
        ] {
            let new = metadata(settings);
            assert_eq!(first_in_newer_notation(None, &new), expected);
            assert_eq!(first_in_newer_notation(Some(&new), &new), None);
        }
    }
}
