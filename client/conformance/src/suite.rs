//! The languages under test, and the means that a scenario has for each of them.

use std::cell::{Cell, OnceCell};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use futures::future::join_all;
use serde_json::{Value, json};

use crate::check::{Checked, Failure, TIMEOUT, eventually, same};
use crate::cluster::{Cluster, User, isolated};
use crate::driver::Driver;
use crate::ops::{self, Kind};

/// An SDK's driver with its two users.
pub struct Language {
    pub name: String,
    program: PathBuf,
    /// A user with a credential bundle and without a disk.
    service: User,
    /// A user with a profile, whose credentials have no root.
    person: User,
}

impl Language {
    /// Creates the users of a language, who are entitled to create its rooms.
    pub async fn set_up(cluster: &Cluster, name: &str, program: &Path) -> Checked<Self> {
        let service = cluster.add_service(&format!("{name}-service")).await?;
        let person = cluster.add_person(&format!("{name}-person")).await?;
        for user in [&service, &person] {
            cluster.ctl(&cluster.admin, &format!("grant add {} create *.{name}.>", user.name)).await?;
        }
        Ok(Self { name: name.into(), program: program.into(), service, person })
    }
}

/// One language in one scenario.
pub struct Sdk<'a> {
    pub cluster: &'a Cluster,
    pub language: &'a str,
    pub service: &'a User,
    pub person: &'a User,
    /// A folder for the files of this language in this scenario.
    pub dir: PathBuf,
    scenario: &'a str,
    program: &'a Path,
    drivers: Cell<u32>,
    failure: OnceCell<Failure>,
}

/// All languages in one scenario.
pub struct Trial<'a> {
    pub cluster: &'a Cluster,
    pub sdks: Vec<Sdk<'a>>,
}

impl<'a> Trial<'a> {
    /// Prepares a scenario whose files go below `dir`.
    pub fn new(cluster: &'a Cluster, languages: &'a [Language], scenario: &'a str, dir: &Path) -> Checked<Self> {
        let mut sdks = Vec::new();
        for Language { name, program, service, person } in languages {
            let dir = dir.join("scenarios").join(scenario).join(name);
            fs::create_dir_all(&dir)?;
            let drivers = Cell::new(0);
            let failure = OnceCell::new();
            sdks.push(Sdk { cluster, language: name, service, person, dir, scenario, program, drivers, failure });
        }
        Ok(Self { cluster, sdks })
    }

    /// Runs a step for all languages at once, and returns the results of those that have not failed so far.
    pub async fn each<T>(&self, step: impl AsyncFn(&Sdk) -> Checked<T>) -> Vec<(&Sdk<'a>, T)> {
        let all: Vec<_> = self.sdks.iter().map(|sdk| (sdk, ())).collect();
        self.then(&all, async |sdk, ()| step(sdk).await).await
    }

    /// Like [`each`](Self::each), for a step that continues with the results of an earlier one.
    pub async fn then<'s, S, T>(
        &self,
        earlier: &[(&'s Sdk<'a>, S)],
        step: impl AsyncFn(&Sdk, &S) -> Checked<T>,
    ) -> Vec<(&'s Sdk<'a>, T)> {
        let step = &step;
        let running = earlier.iter().filter(|(sdk, _)| sdk.failure().is_none()).map(|(sdk, state)| async move {
            let result = Box::pin(step(sdk, state)).await;
            result.map_err(|failure| sdk.fail(failure)).ok().map(|result| (*sdk, result))
        });
        join_all(running).await.into_iter().flatten().collect()
    }
}

impl Sdk<'_> {
    /// Records a failure, unless there is an earlier one.
    pub fn fail(&self, failure: Failure) {
        self.failure.get_or_init(|| failure);
    }

    /// The first failure of this language in this scenario.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// The file with the standard error of this language's drivers.
    pub fn log(&self) -> PathBuf {
        self.dir.join("drivers.log")
    }

    /// The folder with the home directories of the drivers that have no profile.
    pub fn homes(&self) -> PathBuf {
        self.dir.join("homes")
    }

    /// Returns a subject or filter that no other language or scenario uses.
    pub fn subject(&self, last: &str) -> String {
        format!("{}.{}.{last}", self.scenario, self.language)
    }

    /// Starts a driver with these variables and an empty home directory.
    pub fn spawn(&self, variables: &[(&str, &str)]) -> Checked<Driver> {
        self.drivers.set(self.drivers.get() + 1);
        let home = self.homes().join(self.drivers.get().to_string());
        fs::create_dir_all(&home)?;
        self.spawn_in(&home, variables)
    }

    /// Starts a driver with these variables and this home directory.
    pub fn spawn_in(&self, home: &Path, variables: &[(&str, &str)]) -> Checked<Driver> {
        let log = File::options().create(true).append(true).open(self.log())?;
        Driver::spawn(isolated(self.program, home).envs(variables.iter().copied()).stderr(log))
    }

    /// Starts a driver and signs in. A service gets a new, empty home directory each time.
    pub async fn connect(&self, user: &User) -> Checked<Driver> {
        self.connect_with(user, json!({})).await
    }

    /// Like [`connect`](Self::connect), with further fields of the request.
    pub async fn connect_with(&self, user: &User, fields: Value) -> Checked<Driver> {
        // Retries outlast every outage that a scenario causes.
        let mut connect = ops::with(json!({ "op": "connect", "timeout_ms": TIMEOUT.as_millis() as u64 }), fields);
        let driver = match &user.bundle {
            Some(bundle) => self.spawn(&[("UNIBUS_CREDENTIALS", bundle)])?,
            None => {
                connect["profile"] = user.name.as_str().into();
                self.spawn_in(&user.home, &[])?
            }
        };
        same("the user who has signed in", &driver.call(connect).await?["user"], &user.name)?;
        Ok(driver)
    }

    /// Lets a driver create a room with further members, and returns its subject.
    pub async fn room(&self, driver: &Driver, kind: Kind, members: &[&User]) -> Checked<String> {
        let room = self.subject(&kind.name());
        driver.call(ops::ensure_room(&room, kind)).await?;
        for member in members {
            driver.call(ops::add_member(&room, &member.name, "member")).await?;
        }
        Ok(room)
    }

    /// Runs `unibusctl --json` as the language's service.
    pub async fn ctl(&self, arguments: &str) -> Checked<Value> {
        self.cluster.ctl_json(self.service, arguments).await
    }

    /// Returns the messages of a room as `unibusctl` reads them for the service, in the form of a driver's items.
    pub async fn stored(&self, room: &str) -> Checked<Vec<Value>> {
        let output = self.cluster.ctl(self.service, &format!("sub {room} --from earliest --until-end --json")).await?;
        let mut messages = Vec::new();
        for line in output.lines() {
            let line: Value = serde_json::from_str(line)?;
            if line["schema"] == "unibus.cli.v1.message" {
                let mut headers = json!({});
                for header in line["headers"].as_array().into_iter().flatten() {
                    headers[header["name"].as_str().unwrap_or_default()] = header["value"].clone();
                }
                messages.push(json!({
                    "subject": line["subject"],
                    "sequence": line["sequence"],
                    "user": line["user"],
                    "headers": headers,
                    "body": line["body"],
                }));
            }
        }
        Ok(messages)
    }

    /// Returns the state of a user's consumer of a room, or null if there is none.
    pub async fn consumer(&self, owner: &User, room: &str) -> Checked<Value> {
        Ok(self.cluster.ctl_json(owner, &format!("consumer list {room}")).await?["consumers"][0].clone())
    }

    /// Waits until the service's consumer of a room has no job left, and checks its number of dead letters.
    pub async fn drained(&self, room: &str, dead_letters: u64) -> Checked {
        let is_drained = async || {
            let consumer = self.consumer(self.service, room).await?;
            let is_drained = ["backlog", "unacked", "waiting"].iter().all(|count| consumer[count] == 0);
            if is_drained {
                same("dead letters", &consumer["dead"], dead_letters)?;
            }
            Ok(is_drained)
        };
        eventually(&format!("all jobs of {room} are acknowledged"), is_drained).await
    }
}
