"""The example apps, plain beside robust: ``make apps``."""
