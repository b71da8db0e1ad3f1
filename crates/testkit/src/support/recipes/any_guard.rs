//! [`AnyGuard`](super::AnyGuard) for guards that have a `Grant`.

macro_rules! any_guard {
    ($wrapper:ty, $let_go:ident $(, $more:item)*) => {
        impl AnyGuard for $wrapper {
            fn is_valid(&self) -> bool {
                zkcells::recipes::Grant::is_valid(self)
            }
            fn valid_until(&self) -> Moment {
                zkcells::recipes::Grant::valid_until(self)
            }
            fn token(&self) -> &Token {
                zkcells::recipes::Grant::token(self)
            }
            fn path(&self) -> &ZkPath {
                zkcells::recipes::Grant::path(self)
            }
            fn lost(&self) -> BoxFuture<'_, Loss> {
                zkcells::recipes::Grant::lost(self).boxed()
            }
            fn release(self: Box<Self>) -> BoxFuture<'static, Released> {
                (*self).$let_go().boxed()
            }
            $($more)*
        }
    };
}
