//! An update by an older release has the result that the same update by a newer one would have.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zkcells::recipes::TypedNode;
use zkcells::{ConnExt as _, MemoryConn, Mode};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Defines the types of a release. Only the newer one has the field `$added`.
macro_rules! release {
    ($name:ident $(, $added:ident)?) => {
        mod $name {
            use super::*;

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Limit {
                #[serde(skip_serializing_if = "is_default")]
                rate: u32,
                $(#[serde(skip_serializing_if = "is_default")] pub(super) $added: u32,)?
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Group {
                #[serde(skip_serializing_if = "is_default")]
                size: u32,
                #[serde(skip_serializing_if = "is_default")]
                reads: Limit,
                writes: Limit,
                #[serde(skip_serializing_if = "is_default")]
                burst: Option<Limit>,
                #[serde(skip_serializing_if = "is_default")]
                users: BTreeMap<String, Limit>,
                #[serde(skip_serializing_if = "is_default")]
                steps: Vec<Limit>,
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Shared {
                #[serde(skip_serializing_if = "is_default")]
                spare: Group,
            }

            #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default)]
            pub(super) struct Config {
                #[serde(skip_serializing_if = "is_default")]
                main: Group,
                #[serde(flatten)]
                shared: Shared,
            }

            impl Config {
                fn group(&mut self, rng: &mut fastrand::Rng) -> &mut Group {
                    if rng.bool() { &mut self.main } else { &mut self.shared.spare }
                }

                pub(super) fn limit(&mut self, rng: &mut fastrand::Rng) -> &mut Limit {
                    let group = self.group(rng);
                    match rng.u8(..4) {
                        0 => &mut group.reads,
                        1 => &mut group.writes,
                        2 => group.burst.get_or_insert_default(),
                        _ => group.users.entry(rng.u8(..2).to_string()).or_default(),
                    }
                }

                /// `step` is unique, so that the elements of a list differ.
                pub(super) fn edit(&mut self, step: u32, mut rng: fastrand::Rng) {
                    let (kind, value) = (rng.u8(..9), rng.u32(..2));
                    let group = match kind {
                        0..=2 => return self.limit(&mut rng).rate = value,
                        _ => self.group(&mut rng),
                    };
                    match kind {
                        3 => group.size = value,
                        4 => group.burst = None,
                        5 => group.users.clear(),
                        6 => group.steps.insert(0, Limit { rate: step, $($added: 0)? }),
                        _ => group.steps.clear(),
                    }
                }
            }
        }
    };
}

release!(older);
release!(newer, added);

#[tokio::test]
async fn an_older_release_loses_and_moves_no_field_of_a_newer_one() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..60 {
        let conn = MemoryConn::new();
        conn.create("/n", "{}", Mode::Persistent).await.unwrap();
        let older = TypedNode::<older::Config>::new(conn.clone(), "/n");
        let newer = TypedNode::<newer::Config>::new(conn.clone(), "/n");
        let mut expected = newer::Config::default();
        for step in 1..=20 {
            if rng.u8(..4) == 0 {
                expected.limit(&mut rng).added = step;
                newer.set(&expected).await.unwrap();
            }
            let stored = conn.get("/n").await.unwrap().data;
            let edit = rng.fork();
            expected.edit(step, edit.clone());
            let update = older.update(|config| {
                let mut config = config.unwrap();
                config.edit(step, edit.clone());
                Ok(config)
            });
            assert!(update.await.is_ok(), "{stored:?} to {expected:?}");
            assert_eq!(newer.get().await.unwrap().value, expected, "{stored:?}");
        }
    }
}
