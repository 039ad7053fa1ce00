"""Maintenance scripts behind the Makefile: releases, other Flower versions and machines, generated tables."""
