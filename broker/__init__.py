from broker.old_paths import install_old_paths

install_old_paths()
