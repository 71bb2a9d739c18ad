//! A map from types to values, in which higher layers of the SDK keep state without the transport naming their types.

use std::any::Any;
use std::sync::Arc;

use parking_lot::Mutex;

/// Holds at most one value of each type.
#[derive(Debug, Default)]
pub(crate) struct Singletons(Mutex<Vec<Arc<dyn Any + Send + Sync>>>);

impl Singletons {
    /// Returns the value of type `T`, and creates it on first use.
    pub fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut values = self.0.lock();
        let found = values.iter().find_map(|value| value.clone().downcast().ok());
        found.unwrap_or_else(|| {
            let created = Arc::<T>::default();
            values.push(created.clone());
            created
        })
    }
}
