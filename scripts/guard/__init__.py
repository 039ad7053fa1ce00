"""An exact comparison of the behaviour of two versions of the package: `make guard`."""
