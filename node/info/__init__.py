"""The sections of INFO, and the sampling that its rates are based on."""
