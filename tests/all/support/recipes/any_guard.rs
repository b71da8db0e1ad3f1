//! [`AnyGuard`](super::AnyGuard) for guards that have a `Grant`.

macro_rules! any_guard {
    ($wrapper:ty, $let_go:ident $(, $more:item)*) => {
        impl AnyGuard for $wrapper {
            fn is_valid(&self) -> bool {
                self.grant().is_valid()
            }
            fn valid_until(&self) -> Moment {
                self.grant().valid_until()
            }
            fn token(&self) -> &Token {
                self.grant().token()
            }
            fn path(&self) -> &ZkPath {
                self.grant().path()
            }
            fn lost(&self) -> BoxFuture<'_, Loss> {
                self.grant().lost().boxed()
            }
            fn release(self: Box<Self>) -> BoxFuture<'static, Released> {
                (*self).$let_go().boxed()
            }
            $($more)*
        }
    };
}
